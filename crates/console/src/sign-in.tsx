// The form that asks for a token.

import { useLayoutEffect, useState } from "preact/hooks";
import { type Problem, SIGN_IN } from "./api";
import { Logo } from "./logo";
import { accessToken, signIn } from "./session";
import { hasUnsavedInput } from "./unsaved";

/**
 * Returns the node's response once it has rejected the token, or a request without one. While there
 * is unsaved input, the current page stays open so that the user can copy it.
 */
export function useAuthenticationFailure(): Problem | undefined {
  const [failure, setFailure] = useState<Problem>();
  useLayoutEffect(() => {
    const onFailure = (event: Event) => {
      if (!hasUnsavedInput()) setFailure((event as CustomEvent<Problem>).detail);
    };
    addEventListener(SIGN_IN, onFailure);
    return () => removeEventListener(SIGN_IN, onFailure);
  }, []);
  return failure;
}

/** Rejects characters that no token has. A browser cannot even send most of them in a header. */
function tokenError(token: string): string | undefined {
  const [character] = token.match(/[^\x21-\x7e]|["']/u) ?? [];
  if (character === undefined) return undefined;
  const code = (character.codePointAt(0) ?? 0).toString(16).toUpperCase().padStart(4, "0");
  return `Invalid token: it contains ${character} (U+${code}). Paste it without quotes or spaces.`;
}

export function SignIn({ failure }: { failure: Problem }) {
  const [token, setToken] = useState("");
  const [error, setError] = useState(accessToken() ? failure.message : undefined);
  const submit = (event: Event) => {
    event.preventDefault();
    const invalid = tokenError(token.trim());
    if (invalid) {
      setError(invalid);
    } else {
      signIn(token.trim());
    }
  };
  return (
    <main class="sign-in">
      <form class="card" onSubmit={submit}>
        <h1>
          <Logo /> Sign in
        </h1>
        {error && (
          <p class="error" role="alert">
            {error}
          </p>
        )}
        <label for="token">Access token</label>
        <input
          id="token"
          type="password"
          autocomplete="off"
          required
          value={token}
          onInput={(event) => {
            setToken(event.currentTarget.value);
            setError(undefined);
          }}
        />
        <button type="submit">Sign in</button>
        <p class="muted">
          Create a token with <code>quorate access create</code>. The token is stored until you sign
          out or close this tab.
        </p>
      </form>
    </main>
  );
}
