// Selects the light or dark theme before the page is drawn. The theme in the address (?theme=dark) takes precedence
// over the one that was chosen here before, and that over the setting of the system.
(() => {
  const asked = new URLSearchParams(location.search).get('theme');
  let kept = null;
  // Storage may be disabled. Then there is no earlier choice.
  try { kept = localStorage.getItem('theme'); } catch {}
  const theme = [asked, kept].find((name) => name === 'light' || name === 'dark');
  if (theme) document.documentElement.dataset.theme = theme;
})();
