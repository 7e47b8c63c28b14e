// Converts between JavaScript's names and those of the HTTP API.

type CamelCase<Name> = Name extends `${infer Head}_${infer Tail}`
  ? `${Head}${Capitalize<CamelCase<Tail>>}`
  : Name;

/** A wire type with JavaScript's names. */
export type CamelCased<Document> = { [Name in keyof Document as CamelCase<Name>]: Document[Name] };

export function snakeCase(name: string): string {
  return name.replaceAll(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);
}

/** Renames the top-level members of a document. */
export function camelCased<Document extends object>(document: Document): CamelCased<Document> {
  const members = Object.entries(document).map(([name, value]: [string, unknown]) => [
    name.replaceAll(/_([a-z])/g, (_, letter: string) => letter.toUpperCase()),
    value,
  ]);
  return Object.fromEntries(members) as CamelCased<Document>;
}
