// The keys page: the buckets, the keys of the open bucket, and the open key.

import { useState } from "preact/hooks";
import type { Layout, Overview } from "./api";
import { Buckets } from "./buckets";
import { KeyList } from "./key-list";
import { KeyView } from "./key/view";
import { useCanWrite } from "./permissions";
import { useLoaded } from "./polling";
import { Ring } from "./ring";
import { kindOf } from "./store";

interface KeysProps {
  bucket: string;
  name: string;
  overview: Overview | undefined;
  layout: Layout | undefined;
}

export function Keys(props: KeysProps) {
  const [writes, setWrites] = useState(0);
  const onWrite = () => setWrites((count) => count + 1);
  return (
    <div class="keys">
      <Buckets current={props.bucket} writes={writes} />
      {props.bucket && (
        <OpenBucket key={props.bucket} {...props} writes={writes} onWrite={onWrite} />
      )}
    </div>
  );
}

interface OpenBucketProps extends KeysProps {
  /** The number of writes from this page. Each one refreshes the lists. */
  writes: number;
  onWrite: () => void;
}

function OpenBucket({ bucket, name, overview, layout, writes, onWrite }: OpenBucketProps) {
  const canWrite = useCanWrite(bucket);
  const { data: kind } = useLoaded(() => kindOf(bucket), [bucket]);
  // Only Redis clients can create Redis keys.
  const canCreate = canWrite === true && kind !== undefined && kind !== "redis";
  return (
    <>
      <KeyList bucket={bucket} current={name} writes={writes} canCreate={canCreate} />
      {name && canWrite !== undefined && (
        <KeyView key={name} bucket={bucket} name={name} canWrite={canWrite} onWrite={onWrite}>
          {(partition) =>
            layout &&
            overview && <Ring layout={layout} nodes={overview.nodes} partition={partition} />
          }
        </KeyView>
      )}
    </>
  );
}
