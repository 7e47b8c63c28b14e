// A counter, set, map or Redis value, with its TTL.

import { canRunRedis, canSetTtl } from "../store";
import { Counter } from "./counter";
import { InlineForm } from "./inline-form";
import { MapFields, type MapValue } from "./map";
import type { ValueProps } from "./plain";
import { Expiry } from "./properties";
import { Redis } from "./redis";
import type { RedisValue } from "./redis-value";
import { SetElements } from "./set";

export function TypedValue({ name, found, openKey, canWrite }: ValueProps) {
  const { kind, typed, expires, context } = found;
  const exists = typed !== undefined;
  const apply = (operation: object, removes = false) =>
    openKey.change(removes ? { ...operation, context } : operation);
  const controls = { apply: canWrite ? apply : undefined };
  return (
    <>
      {kind === "counter" && <Counter value={typed ?? 0} {...controls} />}
      {kind === "set" && <SetElements elements={(typed ?? []) as string[]} {...controls} />}
      {kind === "map" && <MapFields fields={(typed ?? {}) as MapValue} {...controls} />}
      {kind === "redis" && exists && (
        <Redis
          name={name}
          value={typed as RedisValue}
          run={canWrite && canRunRedis(name) ? openKey.runRedis : undefined}
          isBusy={openKey.action.isBusy}
        />
      )}
      {exists && (
        <p class="muted">
          <Expiry expires={expires} />
        </p>
      )}
      {exists && canWrite && canSetTtl(name) && (
        <InlineForm
          label="TTL"
          placeholder="30m, 7d or none"
          submitLabel="Set TTL"
          onSubmit={(ttl) => openKey.setTtl(ttl.trim())}
        />
      )}
    </>
  );
}
