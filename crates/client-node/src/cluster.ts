// Finds the cluster, and validates its URLs and its token.

import { readFileSync } from "node:fs";
import { homedir } from "node:os";
import { dirname, isAbsolute, join } from "node:path";
import { parse as parseToml } from "smol-toml";

/** Where `quorate init` writes the first token, relative to `client.toml`. */
const TOKEN_FILE = "client/token.header";

export interface Cluster {
  urls: URL[];
  /** Empty for no token. */
  token: string;
}

/** Without `urls`, both come from `client.toml`. Its token is never used for other URLs. */
export function resolveCluster(
  urls: readonly string[] | undefined,
  token: string | undefined,
): Cluster {
  if (urls === undefined) {
    const file = findConfig();
    return resolveCluster(readUrls(file), token ?? readToken(join(dirname(file), TOKEN_FILE)));
  }
  if (urls.length === 0) {
    throw new TypeError("urls is empty; pass a node URL, or omit it to use QUORATE_CONFIG");
  }
  return { urls: urls.map(parseUrl), token: checkToken(token ?? "") };
}

function parseUrl(text: string): URL {
  const url = URL.parse(text);
  // The other errors quote the URL, so this comes first.
  if (String(text).includes("@")) {
    throw new TypeError("invalid node URL: it has a user name or password; pass a token instead");
  }
  if (!url || !["http:", "https:"].includes(url.protocol)) {
    throw new TypeError(
      `invalid node URL '${text}': expected http://HOST:PORT; to use a client.toml, ` +
        "set the environment variable QUORATE_CONFIG and omit urls",
    );
  }
  if (url.search || url.hash) {
    throw new TypeError(`invalid node URL for ${url.origin}: it has a query or a fragment`);
  }
  return url;
}

function checkToken(text: string): string {
  // A token from a file usually ends with a newline, and `token.header` holds a whole header.
  const token = text.trim().replace(/^(Authorization: *)?Bearer +/i, "");
  if (!/^[ -~]*$/.test(token)) {
    throw new TypeError("invalid token: it has a control character or a non-ASCII character");
  }
  return token;
}

function findConfig(): string {
  const file = process.env["QUORATE_CONFIG"] || findDevConfig();
  if (!file) {
    throw new Error(
      "no cluster configured; pass urls, set QUORATE_CONFIG to a client.toml, " +
        "or start `quorate dev`",
    );
  }
  return file;
}

/** Returns the `client.toml` of the user's running `quorate dev`. */
function findDevConfig(): string | undefined {
  const configured = process.env["XDG_STATE_HOME"] ?? "";
  const state = isAbsolute(configured) ? configured : join(homedir(), ".local/state");
  try {
    const text = readFileSync(join(state, "quorate/dev.json"), "utf8");
    const dev = JSON.parse(text) as { pid: number; client_config: string };
    // The cluster empties the file when it stops, but not if it crashes. Node.js cannot test the
    // file's lock, so signal 0 tests whether this user has a process with that id.
    process.kill(dev.pid, 0);
    return dev.client_config;
  } catch {
    return undefined;
  }
}

function readUrls(file: string): string[] {
  let text: string;
  try {
    text = readText(file);
  } catch (cause) {
    const { code } = cause as NodeJS.ErrnoException;
    throw new Error(`cannot read ${file} (${code}); set QUORATE_CONFIG to a client.toml`, {
      cause,
    });
  }
  let urls: unknown;
  try {
    urls = parseToml(text)["urls"];
  } catch (error) {
    // The parser's message quotes the file, which may be a token file by mistake.
    const line = (error as { line?: number }).line;
    // oxlint-disable-next-line preserve-caught-error
    throw new Error(`invalid TOML in line ${line} of ${file}`);
  }
  if (!Array.isArray(urls) || urls.length === 0) {
    throw new Error(`${file} has no URLs; add a line such as urls = ["http://node-1:8080"]`);
  }
  return urls.map(String);
}

/** Returns the token in this file, if there is one that this user may read. */
function readToken(file: string): string | undefined {
  let text: string;
  try {
    text = readText(file);
  } catch (error) {
    if (["ENOENT", "EACCES"].includes((error as NodeJS.ErrnoException).code ?? "")) {
      return undefined;
    }
    throw error;
  }
  const header = /^Authorization: Bearer (\S+)\s*$/.exec(text);
  if (!header) {
    throw new Error(`invalid token file ${file}: expected 'Authorization: Bearer TOKEN'`);
  }
  return header[1];
}

/** Reads UTF-8, or UTF-16 with a byte order mark, which PowerShell writes. */
function readText(file: string): string {
  const bytes = readFileSync(file);
  const encoding = { fffe: "utf-16le", feff: "utf-16be" }[bytes.toString("hex", 0, 2)] ?? "utf-8";
  return new TextDecoder(encoding).decode(bytes);
}
