// Starts Swagger UI.

// The address of the broker's root. A proxy may serve it below a path of its own.
const home = new URL('.', location.href).href;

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
    return request;
  },
});
