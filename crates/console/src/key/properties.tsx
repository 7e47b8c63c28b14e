// What is stored with a value: its content type, expiry time and metadata.

import { useEffect, useState } from "preact/hooks";
import { secondsUntil } from "../expiry";
import type { Content } from "../store";
import { span } from "../words";

export function Properties({
  content,
  expires,
}: {
  content: Content;
  expires: string | undefined;
}) {
  return (
    <ul class="properties muted">
      <li>{content.type ? `Content type: ${content.type}` : "No content type"}</li>
      <li>
        <Expiry expires={expires} />
      </li>
      {Object.entries(content.meta).map(([name, value]) => (
        <li key={name}>
          Metadata <code>{name}</code>: {value}
        </li>
      ))}
    </ul>
  );
}

/** A countdown to the expiry time. */
export function Expiry({ expires }: { expires: string | undefined }) {
  const [, setTicks] = useState(0);
  useEffect(() => {
    if (expires === undefined) return;
    const timer = setInterval(() => setTicks((count) => count + 1), 1000);
    return () => clearInterval(timer);
  }, [expires]);
  if (expires === undefined) return <span>Does not expire.</span>;
  return (
    <span>
      Expires in {span(Math.max(0, secondsUntil(expires)))}, at {expires}.
    </span>
  );
}
