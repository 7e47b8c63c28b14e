// Reads server-sent events. It uses `fetch`, because `EventSource` cannot send a token.

import { Problem, type ProblemBody, Unreachable, isTransient, send } from "./api";
import { RETRY_PAUSE_MS } from "./polling";

/** In milliseconds. A node sends a comment on a quiet stream every 15 s. */
const SILENCE_MAX = 40_000;

/** Reports events until `stop`. It reconnects after each error, except after a rejection. */
export async function watch(
  path: string,
  stop: AbortSignal,
  onEvent: (name: string, data: string) => void,
  onError: (error: unknown) => void,
) {
  const headers: Record<string, string> = { accept: "text/event-stream" };
  while (!stop.aborted) {
    const silence = new AbortController();
    const limit = () => setTimeout(() => silence.abort(), SILENCE_MAX);
    let timer = limit();
    try {
      const signal = AbortSignal.any([stop, silence.signal]);
      const { body } = await send(path, { headers, signal });
      const reader = body?.pipeThrough(new TextDecoderStream()).getReader();
      for (let rest = ""; ;) {
        const text = (await reader?.read())?.value;
        if (text === undefined || stop.aborted) throw new Unreachable();
        clearTimeout(timer);
        timer = limit();
        // A large value comes in many parts. Only the last one has a line end.
        const events = text.includes("\n") ? (rest + text).split("\n\n") : [rest + text];
        rest = events.pop() ?? "";
        for (const lines of events) {
          const fields = lines.split("\n").map((line) => line.split(/: (.*)/s));
          const { event, data, id } = Object.fromEntries(fields);
          if (id) headers["last-event-id"] = id;
          if (event === "problem") throw new Problem(JSON.parse(data) as ProblemBody);
          if (event) onEvent(event, data);
        }
      }
    } catch (cause) {
      const error = cause instanceof Problem ? cause : new Unreachable();
      if (!stop.aborted) onError(error);
      if (!isTransient(error)) return;
    } finally {
      clearTimeout(timer);
    }
    await new Promise((resolve) => setTimeout(resolve, RETRY_PAUSE_MS));
  }
}
