// Browsers abort running requests when the networks of their host change, for example when
// containers start or stop. A page with a missing file would stay blank, so it is reloaded, but
// only a few times. If that does not help, the page shows which file is missing and what was
// received instead.
(() => {
  const BACKOFF_MS = [1000, 2000, 4000];
  const STORAGE_KEY = 'reloads';
  let isBroken = false;

  // Storage may be disabled. Then the attempts cannot be counted, so the page is not reloaded.
  function getAttempts() {
    try {
      return Number(sessionStorage.getItem(STORAGE_KEY));
    } catch {
      return BACKOFF_MS.length;
    }
  }

  function setAttempts(number) {
    try {
      sessionStorage.setItem(STORAGE_KEY, number);
    } catch {}
  }

  async function showLoadError(element) {
    // TypeScript 4.8 does not know `responseStatus`.
    const resources = /** @type {any[]} */ (performance.getEntriesByType('resource'));
    // The script itself may have been loaded, but not one that it imports.
    const failed = resources.find((resource) => resource.responseStatus >= 400);
    const url = failed?.name ?? element.src ?? element.href;
    const response = await fetch(url).catch(() => null);
    const cause = response
      ? `status ${response.status} ${response.headers.get('Content-Type') ?? ''}`
      : 'no response';

    const notice = document.getElementById('notice') ?? document.getElementById('notices');
    notice.textContent = `Failed to load ${url} (${cause}). If there is a proxy between your browser and the broker, it must forward all paths under ${new URL('.', location.href)}. Reload the page to try again.`;
    notice.hidden = false;
  }

  function onError({ target }) {
    if (isBroken || !(target instanceof HTMLScriptElement || target instanceof HTMLLinkElement)) {
      return;
    }
    isBroken = true;

    const attempts = getAttempts();
    if (attempts >= BACKOFF_MS.length) {
      setAttempts(0);
      addEventListener('load', () => showLoadError(target));
      return;
    }
    setAttempts(attempts + 1);
    setTimeout(() => location.reload(), BACKOFF_MS[attempts]);
  }

  addEventListener('error', onError, { capture: true });
  addEventListener('load', () => {
    if (!isBroken) {
      setAttempts(0);
    }
  });
})();
