// A Redis value. Each edit is one command, which changes one item and keeps the TTL.

import { useMemo, useState } from "preact/hooks";
import { InputError } from "../api";
import { withOtherEnds } from "../text";
import { confirmLeaving, useUnsavedGuard } from "../unsaved";
import { count } from "../words";
import { useFilter } from "./filter";
import { InlineForm } from "./inline-form";
import { RedisString } from "./redis-string";
import {
  type Assignment,
  type Collection,
  type Item,
  type RedisValue,
  type Run,
  collectionOf,
  displayText,
} from "./redis-value";

/** A value may have so many items that a browser needs minutes to draw them. */
const VISIBLE_MAX = 1000;

interface RedisProps {
  name: string;
  value: RedisValue;
  /** `undefined` if the user cannot edit the value. */
  run: Run | undefined;
  isBusy: boolean;
}

export function Redis({ name, value, run, isBusy }: RedisProps) {
  const collection = useMemo(() => collectionOf(value), [value]);
  if (value.string !== undefined) {
    return <RedisString name={name} text={value.string} run={run} isBusy={isBusy} />;
  }
  return <Items key={collection.type} collection={collection} run={run} isBusy={isBusy} />;
}

function Items(props: Pick<RedisProps, "run" | "isBusy"> & { collection: Collection }) {
  const { collection, run, isBusy } = props;
  const { type, noun, headings, items, assignment } = collection;
  // The item as it was when the edit began.
  const [edited, setEdited] = useState<Item>();
  const names = items.map((item) => item.name);
  const { visible, searchField } = useFilter(names, VISIBLE_MAX, `Search ${noun}s`);
  const visibleNames = new Set(visible);
  const rows = items.filter((item) => visibleNames.has(item.name)).slice(0, VISIBLE_MAX);

  const edit = (item: Item) => {
    if (item.name !== edited?.name && (!edited || confirmLeaving())) setEdited(item);
  };
  const actions = (item: Item, run: Run) => {
    const { removal } = item;
    const label = type === "list" ? `element ${item.cells[0]}` : item.name;
    return (
      <td class="actions">
        {assignment && (
          <button type="button" aria-label={`Edit ${label}`} onClick={() => edit(item)}>
            Edit
          </button>
        )}{" "}
        {removal && (
          <button
            type="button"
            aria-label={`Remove ${label}`}
            disabled={isBusy}
            onClick={() => void run(removal)}
          >
            ×
          </button>
        )}
      </td>
    );
  };
  return (
    <>
      {searchField}
      <div class="items" tabIndex={0} role="region" aria-label={`Redis ${type}`}>
        <table>
          <caption>
            A {type} with {count(items.length, noun)}.
          </caption>
          <thead>
            <tr>
              {headings.map((heading) => (
                <th scope="col">{heading}</th>
              ))}
              {run && <th scope="col">Actions</th>}
            </tr>
          </thead>
          <tbody>
            {rows.map((item) => (
              <tr key={item.cells[0]}>
                {item.cells.map((text) => (
                  <td>{displayText(text)}</td>
                ))}
                {run && actions(item, run)}
              </tr>
            ))}
          </tbody>
        </table>
      </div>
      {run && assignment && edited && (
        <ItemEditor
          key={edited.name}
          item={edited}
          isOutdated={
            !isBusy && items.find((item) => item.name === edited.name)?.value !== edited.value
          }
          assignment={assignment}
          run={run}
          close={() => setEdited(undefined)}
        />
      )}
      {run && <NewItem collection={collection} run={run} />}
    </>
  );
}

interface ItemEditorProps {
  item: Item;
  isOutdated: boolean;
  assignment: Assignment;
  run: Run;
  close: () => void;
}

function ItemEditor({ item, isOutdated, assignment, run, close }: ItemEditorProps) {
  const { shown, stored } = withOtherEnds(displayText(item.value ?? ""));
  const label = `${assignment.label} of ${item.name}`;
  const save = async (text: string) => {
    const succeeded = await run(assignment.command(item.name, stored(text)));
    if (succeeded) close();
    return succeeded;
  };
  return (
    <>
      <p role="status">
        Editing {item.name}.
        {isOutdated && " It was modified while you were editing. Saving overwrites that change."}
      </p>
      <InlineForm label={label} placeholder="" submitLabel="Save" stored={shown} onSubmit={save}>
        <button type="button" onClick={close}>
          Cancel
        </button>
      </InlineForm>
    </>
  );
}

function NewItem({ collection, run }: { collection: Collection; run: Run }) {
  const { type, noun, items, assignment } = collection;
  const [value, setValue] = useState("");
  const [push, setPush] = useState("RPUSH");
  useUnsavedGuard(value !== "");
  const label = `New ${noun}`;

  const add = async (name: string) => {
    if (!assignment) return run([type === "list" ? push : "SADD", name]);
    if (items.some((item) => item.name === name)) {
      throw new InputError(`The ${noun} “${name}” already exists; edit it instead.`);
    }
    const succeeded = await run(assignment.command(name, value));
    if (succeeded) setValue((current) => (current === value ? "" : current));
    return succeeded;
  };
  return (
    <>
      <InlineForm label={label} placeholder={label} submitLabel="Add" onSubmit={add}>
        {assignment && (
          <input
            aria-label={`${assignment.label} of the new ${noun}`}
            placeholder={assignment.label}
            value={value}
            onInput={(event) => setValue(event.currentTarget.value)}
          />
        )}
        {type === "list" && (
          <select
            aria-label="Position"
            value={push}
            onChange={(event) => setPush(event.currentTarget.value)}
          >
            <option value="RPUSH">At the end</option>
            <option value="LPUSH">At the start</option>
          </select>
        )}
      </InlineForm>
      <p class="muted">
        Write binary data as <code>\x</code> and hex digits.
      </p>
    </>
  );
}
