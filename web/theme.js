// Selects the light or dark theme before the page is drawn. The theme in the URL (?theme=dark)
// takes precedence over the one that was chosen here before, and that over the setting of the
// system.
(() => {
  const requested = new URLSearchParams(location.search).get('theme');
  let stored = null;
  // Storage may be disabled. Then there is no earlier choice.
  try {
    stored = localStorage.getItem('theme');
  } catch {}
  const theme = [requested, stored].find((name) => name === 'light' || name === 'dark');
  if (theme) {
    document.documentElement.dataset.theme = theme;
  }
})();
