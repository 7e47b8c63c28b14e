// Complete responses, and the errors that they stand for.

import { STATUS_CODES } from "node:http";
import { describeOutcome, NoResponseError, problemError, type ProblemError } from "../errors.ts";
import { parseJson } from "../json.ts";
import type { Problem } from "../wire.ts";

/** How much of a foreign error page goes into an error. */
const DETAIL_LENGTH_MAX = 200;

/** A response as it has arrived. Header names are lowercase. */
export interface RawResponse {
  status: number;
  headers: Record<string, string | string[] | undefined>;
  body: Buffer;
}

/** A response, which throws a `NoResponseError` if it lacks what the caller expects of a node. */
export class Response {
  readonly status: number;
  readonly body: Buffer;
  readonly #headers: RawResponse["headers"];
  readonly #origin: string;
  readonly #isWrite: boolean;

  constructor(raw: RawResponse, origin: string, isWrite: boolean) {
    this.status = raw.status;
    this.body = raw.body;
    this.#headers = raw.headers;
    this.#origin = origin;
    this.#isWrite = isWrite;
  }

  header(name: string): string | undefined {
    const value = this.#headers[name];
    return Array.isArray(value) ? value[0] : value;
  }

  requiredHeader(name: string): string {
    const value = this.header(name);
    if (value === undefined) {
      throw this.invalid(`the header ${name} is missing`);
    }
    return value;
  }

  /** Returns the headers whose names have this prefix, without the prefix. */
  headersWithPrefix(prefix: string): [name: string, value: string][] {
    return Object.keys(this.#headers)
      .filter((name) => name.startsWith(prefix))
      .map((name) => [name.slice(prefix.length), this.requiredHeader(name)]);
  }

  json<Document>(): Document {
    try {
      return parseJson(this.body.toString()) as Document;
    } catch {
      throw this.invalid("the body is not JSON");
    }
  }

  /** Returns the error for a response that no node would send. */
  invalid(reason: string): NoResponseError {
    const outcome = describeOutcome(this.#isWrite);
    return new NoResponseError(
      `invalid response from ${this.#origin} (${outcome}): ${reason}; check for a proxy`,
      { isOutcomeUnknown: this.#isWrite },
    );
  }

  /**
   * Returns the error that this response reports. Siblings and a missing key are not errors.
   *
   * `token` is removed from the error, because the error page of a proxy may quote the request.
   */
  problem(token: string): ProblemError | undefined {
    if (this.status <= 300) {
      return undefined;
    }
    const text = this.body.toString();
    const isProblem = this.header("content-type")?.startsWith("application/problem+json");
    // Absent keys are common, and an error with its stack trace is expensive.
    if (isProblem && this.status === 404 && parseProblem(text).type === KEY_NOT_FOUND) {
      return undefined;
    }
    const redacted = token ? text.replaceAll(token, "[token]") : text;
    // A response without a problem document comes from a proxy, or from another server.
    const document = {
      type: "",
      title: `${this.status} ${STATUS_CODES[this.status] ?? "Error"}`,
      detail: redacted.slice(0, DETAIL_LENGTH_MAX),
      ...(isProblem ? parseProblem(redacted) : {}),
      status: this.status,
    };
    return problemError(document, this.#isWrite);
  }
}

export const KEY_NOT_FOUND = "urn:quorate:problem:key-not-found";

/** Returns no members for an invalid document, so that the status alone decides. */
function parseProblem(text: string): Partial<Problem> {
  try {
    const document = JSON.parse(text) as Partial<Problem>;
    const texts = [document.type, document.title, document.detail];
    return texts.every((member) => member === undefined || typeof member === "string")
      ? document
      : {};
  } catch {
    return {};
  }
}
