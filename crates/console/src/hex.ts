// Bytes as hexadecimal text.

const ROW_BYTES = 16;

const hexRow = (row: Uint8Array) =>
  Array.from(row, (byte) => byte.toString(16).padStart(2, "0")).join(" ");

function rowsOf(data: Uint8Array): Uint8Array[] {
  const length = Math.ceil(data.length / ROW_BYTES);
  return Array.from({ length }, (_, row) => data.subarray(row * ROW_BYTES, (row + 1) * ROW_BYTES));
}

export const toHex = (data: Uint8Array) => rowsOf(data).map(hexRow).join("\n");

/** Returns rows with an offset, the hex digits, and the printable ASCII characters. */
export function hexDump(data: Uint8Array): string {
  const printable = (byte: number) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : "·");
  const lines = rowsOf(data).map((row, index) => {
    const offset = (index * ROW_BYTES).toString(16).padStart(4, "0");
    return `${offset}  ${hexRow(row).padEnd(3 * ROW_BYTES)} ${Array.from(row, printable).join("")}`;
  });
  return lines.join("\n");
}

export function hexError(text: string): string | undefined {
  const [invalid] = text.match(/[^\da-f\s]/iu) ?? [];
  if (invalid !== undefined) return `Invalid hex digit “${invalid}”.`;
  const isIncomplete = text.split(/\s+/).some((digits) => digits.length % 2 === 1);
  return isIncomplete ? "Incomplete byte: each byte needs two hex digits." : undefined;
}

/** Decodes a text without a `hexError`. */
export function fromHex(text: string): Uint8Array<ArrayBuffer> {
  return Uint8Array.from(text.match(/[\da-f]{2}/gi) ?? [], (digits) => parseInt(digits, 16));
}
