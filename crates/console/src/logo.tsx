export function Logo() {
  return (
    <svg class="mark" viewBox="0 0 32 32" aria-hidden="true">
      <circle cx="16" cy="16" r="11" />
      <circle cx="16" cy="5" r="4" />
      <circle cx="25.5" cy="21.5" r="4" />
      <circle cx="6.5" cy="21.5" r="4" />
    </svg>
  );
}
