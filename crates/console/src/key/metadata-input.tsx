// The metadata entries of a value in the editor.

import { withOtherEnds } from "../text";
import type { MetadataEntry } from "./draft";

interface MetadataInputProps {
  entries: MetadataEntry[];
  onChange: (entries: MetadataEntry[]) => void;
}

export function MetadataInput({ entries, onChange }: MetadataInputProps) {
  return (
    <fieldset>
      <legend>Metadata</legend>
      {entries.map((entry, at) => (
        <div key={at} class="row">
          <input
            aria-label={`Metadata name ${at + 1}`}
            placeholder="Name"
            value={entry.name}
            onInput={(event) =>
              onChange(entries.with(at, { ...entry, name: event.currentTarget.value }))
            }
          />
          {/* An `input` would drop line breaks. */}
          <textarea
            aria-label={`Metadata value ${at + 1}`}
            placeholder="Value"
            rows={entry.value.split("\n", 5).length}
            value={withOtherEnds(entry.value).shown}
            onInput={(event) => {
              const value = withOtherEnds(entry.value).stored(event.currentTarget.value);
              onChange(entries.with(at, { ...entry, value }));
            }}
          />
          <button
            type="button"
            aria-label={`Remove metadata ${entry.name}`}
            onClick={() => onChange(entries.toSpliced(at, 1))}
          >
            ×
          </button>
        </div>
      ))}
      <button type="button" onClick={() => onChange([...entries, { name: "", value: "" }])}>
        Add metadata
      </button>
    </fieldset>
  );
}
