// A counter, as a key or as a map field.

import { InlineForm } from "./inline-form";
import { type Controls, increment, labelFor } from "./operations";

/** `value` is a number, raw JSON beyond 53 bits, or a string beyond 64 bits. */
export function Counter({ value, apply, path }: Controls & { value: unknown }) {
  const output = <output>{typeof value === "string" ? value : JSON.stringify(value)}</output>;
  if (!apply) return <div class="counter">{output}</div>;
  return (
    <div class="counter">
      <button
        type="button"
        aria-label={labelFor("Decrement", path)}
        onClick={() => void apply({ increment: -1 })}
      >
        −
      </button>
      {output}
      <button
        type="button"
        aria-label={labelFor("Increment", path)}
        onClick={() => void apply({ increment: 1 })}
      >
        +
      </button>
      <InlineForm
        label={labelFor("Amount", path)}
        placeholder="Amount"
        submitLabel="Add"
        onSubmit={(amount) => apply(increment(amount))}
      />
    </div>
  );
}
