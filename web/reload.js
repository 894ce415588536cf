// Browsers abort running requests when the networks of their machine change, for example when containers start or stop.
// A page with a missing part would stay blank, so it is reloaded, but only a few times. If that does not help, the page
// says which part is missing and what was received instead.
(() => {
  const PAUSES = [1000, 2000, 4000];
  const KEY = 'reloads';
  let isBroken = false;

  // Storage may be disabled. Then the attempts cannot be counted, so the page is not reloaded.
  const count = () => { try { return Number(sessionStorage.getItem(KEY)); } catch { return PAUSES.length; } };
  const keep = (number) => { try { sessionStorage.setItem(KEY, number); } catch {} };

  async function explain(element) {
    // The script itself may have been loaded, but not one that it imports.
    const refused = performance.getEntriesByType('resource').find(({ responseStatus }) => responseStatus >= 400);
    const address = refused?.name ?? element.src ?? element.href;
    const answer = await fetch(address).catch(() => null);
    const came = answer ? `the answer was ${answer.status} ${answer.headers.get('Content-Type') ?? ''}` : 'there was no answer';
    const notice = document.getElementById('notice');
    notice.textContent = `This page is incomplete: ${address} was not loaded, because ${came}. If there is a proxy between your browser and the broker, it must forward all paths below ${new URL('.', location)}. Reload the page to try again.`;
    notice.hidden = false;
  }

  addEventListener('error', ({ target }) => {
    if (isBroken || !(target instanceof HTMLScriptElement || target instanceof HTMLLinkElement)) return;
    isBroken = true;
    const tried = count();
    if (tried >= PAUSES.length) {
      keep(0);
      addEventListener('load', () => explain(target));
      return;
    }
    keep(tried + 1);
    setTimeout(() => location.reload(), PAUSES[tried]);
  }, true);
  addEventListener('load', () => { if (!isBroken) keep(0); });
})();
