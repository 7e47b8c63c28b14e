// JSON with exact integers.

/** An exact integer: a `number` up to `Number.MAX_SAFE_INTEGER`, and a `bigint` beyond. */
export type Integer = number | bigint;

/** 2^53 has 16 digits. */
const LONG_NUMBER = /\d{16}/;
const INTEGER = /^-?\d+$/;

/** Parses the decimal digits of an integer. */
export function parseInteger(digits: string): Integer {
  const number = Number(digits);
  return Number.isSafeInteger(number) ? number : BigInt(digits);
}

/** Like `JSON.parse`, but returns a `bigint` for each integer that a `number` cannot hold. */
export function parseJson(text: string): unknown {
  // A reviver makes parsing about ten times slower.
  if (!LONG_NUMBER.test(text)) {
    return JSON.parse(text);
  }
  return JSON.parse(text, (_name, value: unknown, { source = "" }: { source?: string }) =>
    typeof value === "number" && INTEGER.test(source) ? parseInteger(source) : value,
  );
}

/** Like `JSON.stringify`, but encodes a `bigint`, and rejects values that it would destroy. */
export function stringifyJson(value: unknown): string {
  const text: string | undefined = JSON.stringify(value, replace);
  if (text === undefined) {
    throw new TypeError(`JSON cannot hold a value of type ${typeof value}`);
  }
  return text;
}

/** Encodes the body of a request. Its numbers are integers, which must not have been rounded. */
export function stringifyRequest(document: object): string {
  return JSON.stringify(document, (name, value: unknown) => {
    if (typeof value === "number" && !Number.isSafeInteger(value)) {
      throw new RangeError(`${name} must be a safe integer or a bigint, not ${value}`);
    }
    return replace(name, value);
  });
}

function replace(_name: string, value: unknown): unknown {
  if (typeof value === "bigint") {
    return JSON.rawJSON(value.toString());
  }
  // These would silently become `null` or `{}`.
  if (typeof value === "number" && !Number.isFinite(value)) {
    throw new TypeError(`JSON cannot hold ${value}`);
  }
  if (value instanceof Set || value instanceof Map || value instanceof Promise) {
    throw new TypeError(`JSON cannot hold a ${value.constructor.name}; convert it first`);
  }
  return value;
}
