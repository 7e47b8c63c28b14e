// A key of a multi-value or last-writer-wins bucket: no value, one value, or siblings.

import type { Found } from "../store";
import { Editor } from "./editor";
import { Preview } from "./preview";
import { Properties } from "./properties";
import { Siblings } from "./siblings";
import type { OpenKey } from "./state";

export interface ValueProps {
  name: string;
  found: Found;
  openKey: OpenKey;
  canWrite: boolean;
}

export function PlainValues(props: ValueProps) {
  const { name, found, openKey, canWrite } = props;
  if (found.values.length > 1) return <Siblings {...props} />;
  const [value] = found.values;
  if (canWrite) {
    return <Editor name={name} original={value} sources={found.values} openKey={openKey} />;
  }
  if (!value) return null;
  return (
    <>
      <Preview name={name} content={value} />
      <Properties content={value} expires={value.expires} />
    </>
  );
}
