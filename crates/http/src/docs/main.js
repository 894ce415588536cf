// Starts Swagger UI.

// The address of the broker's root. A proxy may serve it below a path of its own.
const home = new URL('.', location.href).href;

/** Returns the secret that must accompany the session's cookie, if web/lib/api.js has stored one. */
function sessionSecret() {
  try {
    return localStorage.getItem(`aklight session ${new URL(home).pathname}`);
  } catch {
    // A browser may block the storage.
    return null;
  }
}

SwaggerUIBundle({
  url: `${home}openapi.json`,
  dom_id: '#docs',
  deepLinking: true,
  // The default is a service on another host.
  validatorUrl: null,
  // The paths in the document begin at the broker's root.
  requestInterceptor(request) {
    const { href, pathname, search } = new URL(request.url, home);
    if (!href.startsWith(home)) request.url = home + pathname.slice(1) + search;
    const secret = sessionSecret();
    if (secret) request.headers['X-AKLight-Session'] ??= secret;
    return request;
  },
});
