// A set, as a key or as a map field.

import { useFilter } from "./filter";
import { InlineForm } from "./inline-form";
import { type Controls, labelFor } from "./operations";

const VISIBLE_MAX = 1000;

export function SetElements({ elements, apply, path }: Controls & { elements: string[] }) {
  const { visible, searchField } = useFilter(
    elements,
    VISIBLE_MAX,
    labelFor("Search elements", path),
  );
  return (
    <>
      {searchField}
      <ul class="chips">
        {visible.map((element) => (
          <li key={element}>
            <span>{element}</span>
            {apply && (
              <button
                type="button"
                aria-label={labelFor(`Remove ${element}`, path)}
                onClick={() => void apply({ remove: [element] }, true)}
              >
                ×
              </button>
            )}
          </li>
        ))}
      </ul>
      {apply && (
        <InlineForm
          label={labelFor("New element", path)}
          placeholder="New element"
          submitLabel="Add"
          onSubmit={(element) => apply({ add: [element] })}
        />
      )}
    </>
  );
}
