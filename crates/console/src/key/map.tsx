// A map, as a key or as a field of another map. Each control sends an operation on its own field,
// so concurrent changes of other fields are kept.

import { useState } from "preact/hooks";
import { InputError } from "../api";
import { withOtherEnds } from "../text";
import { Counter } from "./counter";
import { useFilter } from "./filter";
import { InlineForm } from "./inline-form";
import { type Apply, type Controls, labelFor } from "./operations";
import { SetElements } from "./set";

/** Each field name ends with its type, as in `visits_counter`. */
export type MapValue = Record<string, unknown>;

const FIELD_TYPES = ["register", "counter", "set", "flag", "map"];
const VISIBLE_MAX = 200;

const typeOf = (name: string) => name.slice(name.lastIndexOf("_") + 1);

export function MapFields({ fields, apply, path }: Controls & { fields: MapValue }) {
  // A map has no empty fields, so a new field exists only on this page until it gets a value.
  const [added, setAdded] = useState<string[]>([]);
  const { visible, searchField } = useFilter(
    Object.keys(fields),
    VISIBLE_MAX,
    labelFor("Search fields", path),
  );
  const names = [...new Set([...visible, ...added])];
  const forget = (name: string) => setAdded((added) => added.filter((other) => other !== name));

  const addField = async (name: string) => {
    if (name in fields) throw new InputError(`Field ${name} already exists.`);
    if (typeOf(name) === "flag") return (await apply?.({ update: { [name]: true } })) ?? false;
    setAdded([...added, name]);
    return true;
  };
  const removeField = async (name: string, fieldPath: string) => {
    if (name in fields) {
      if (!confirm(`Remove the field ${fieldPath}?`)) return;
      if (!(await apply?.({ remove: [name] }, true))) return;
    }
    forget(name);
  };
  return (
    <>
      {searchField}
      <ul class="fields">
        {names.map((name) => {
          const fieldPath = path === undefined ? name : `${path}.${name}`;
          return (
            <li key={name}>
              <code>{name}</code>
              <div class="field">
                <Field name={name} value={fields[name]} applyToMap={apply} path={fieldPath} />
                {!(name in fields) && <p class="muted">Not stored until it has a value.</p>}
              </div>
              {apply && (
                <button
                  type="button"
                  aria-label={`Remove ${fieldPath}`}
                  onClick={() => void removeField(name, fieldPath)}
                >
                  ×
                </button>
              )}
            </li>
          );
        })}
      </ul>
      {apply && <NewField path={path} onAdd={addField} />}
    </>
  );
}

interface FieldProps {
  name: string;
  /** `undefined` for a new field. */
  value: unknown;
  applyToMap: Apply | undefined;
  path: string;
}

function Field({ name, value, applyToMap, path }: FieldProps) {
  const apply =
    applyToMap &&
    ((update: unknown, removes?: boolean) => applyToMap({ update: { [name]: update } }, removes));
  switch (typeOf(name)) {
    case "counter":
      return <Counter value={value ?? 0} apply={apply} path={path} />;
    case "set":
      return <SetElements elements={(value ?? []) as string[]} apply={apply} path={path} />;
    case "map":
      return <MapFields fields={(value ?? {}) as MapValue} apply={apply} path={path} />;
    case "register": {
      const { shown, stored } = withOtherEnds((value ?? "") as string);
      if (!apply) return <p>{shown}</p>;
      return (
        <InlineForm
          label={path}
          placeholder="Text"
          submitLabel="Save"
          stored={shown}
          onSubmit={(text) => apply(stored(text))}
        />
      );
    }
    default:
      // A flag is true while it exists, so removing the field turns it off.
      return <p>{JSON.stringify(value)}</p>;
  }
}

interface NewFieldProps {
  path: string | undefined;
  onAdd: (name: string) => Promise<boolean>;
}

function NewField({ path, onAdd }: NewFieldProps) {
  const [type, setType] = useState("register");
  const suffix = `_${type}`;
  return (
    <InlineForm
      label={labelFor("New field", path)}
      placeholder="New field"
      submitLabel="Add field"
      onSubmit={(name) => onAdd(name.endsWith(suffix) ? name : name + suffix)}
    >
      <select
        aria-label={labelFor("Field type", path)}
        value={type}
        onChange={(event) => setType(event.currentTarget.value)}
      >
        {FIELD_TYPES.map((type) => (
          <option key={type}>{type}</option>
        ))}
      </select>
    </InlineForm>
  );
}
