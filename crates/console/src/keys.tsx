// The keys page: the buckets, the keys of the open bucket, and the open key.

import { useState } from "preact/hooks";
import type { Layout, Overview } from "./api";
import { Buckets } from "./buckets";
import { KeyList } from "./key-list";
import { KeyView } from "./key/view";
import { type Credential, mayRead, mayWrite } from "./permissions";
import { useLoaded } from "./polling";
import { Ring } from "./ring";
import { kindOf } from "./store";

interface KeysProps {
  credential: Credential;
  bucket: string;
  name: string;
  overview: Overview | undefined;
  layout: Layout | undefined;
}

export function Keys(props: KeysProps) {
  const { credential, bucket } = props;
  const [writes, setWrites] = useState(0);
  const onWrite = () => setWrites((count) => count + 1);
  return (
    <div class="keys">
      <Buckets credential={credential} current={bucket} writes={writes} />
      {bucket &&
        (mayRead(credential, bucket) ? (
          <OpenBucket key={bucket} {...props} writes={writes} onWrite={onWrite} />
        ) : (
          <p class="card muted">This token cannot read the keys of {bucket}.</p>
        ))}
    </div>
  );
}

interface OpenBucketProps extends KeysProps {
  /** The number of writes from this page. Each one refreshes the lists. */
  writes: number;
  onWrite: () => void;
}

function OpenBucket(props: OpenBucketProps) {
  const { credential, bucket, name, overview, layout, writes, onWrite } = props;
  const canWrite = mayWrite(credential, bucket);
  const { data: kind } = useLoaded(() => kindOf(bucket), [bucket]);
  // The console edits only existing Redis keys.
  const canCreate = canWrite && kind !== undefined && kind !== "redis";
  return (
    <>
      <KeyList bucket={bucket} current={name} writes={writes} canCreate={canCreate} />
      {name && (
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
