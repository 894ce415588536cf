"""Opens the web UI in a headless Chromium, and reads what it shows."""

import re
import shutil
import time
from contextlib import contextmanager
from pathlib import Path

import pytest
from axe_playwright_python.base import AXE_SCRIPT
from playwright.sync_api import Error, expect, sync_playwright

from support.wait import TIMEOUT

DESKTOP = {"width": 1360, "height": 860}
PHONE = {"width": 390, "height": 844}
# The web UI takes the time from the broker, and adds the date to times of another day. In this zone, the tests begin
# at noon, so the browser's date never changes.
TIME_ZONE = f"Etc/GMT{time.gmtime().tm_hour - 12:+}"
# Without a GPU, animations would use much CPU.
CONTEXT_OPTIONS = {"viewport": DESKTOP, "reduced_motion": "reduce", "timezone_id": TIME_ZONE}
# Chromium logs these while a broker is down or starting.
RECONNECT_ERRORS = ("net::ERR_CONNECTION", "net::ERR_INCOMPLETE", "net::ERR_EMPTY", "net::ERR_SOCKET", "status of 503")
# JavaScript expressions for the visible rows of the container table, and for their names.
ROWS = "[...document.querySelectorAll('.containers tbody tr:not(.group)')].filter(r => r.offsetParent)"
NAMES = f"{ROWS}.map(r => r.querySelector('a').textContent)"

expect.set_options(timeout=TIMEOUT * 1000)


def pytest_addoption(parser):
    parser.getgroup("aklight").addoption("--screenshots", type=Path, metavar="DIR", help="save screenshots there")


@pytest.fixture(scope="session")
def screenshots(pytestconfig):
    """The directory for screenshots, or None."""
    return pytestconfig.getoption("screenshots")


@pytest.fixture(scope="module")
def chromium():
    with launch() as context:
        yield context.browser


@pytest.fixture
def context(chromium):
    """A browser context without cookies or storage."""
    with chromium.new_context(**CONTEXT_OPTIONS) as context:
        yield context


@contextmanager
def launch():
    """Yields a browser context. Its pages share cookies, storage and workers, like the tabs of one browser.

    All names below example.com resolve to loopback. Playwright allows one instance at a time in a thread.
    """
    arguments = ["--no-proxy-server", "--host-resolver-rules=MAP *.example.com 127.0.0.1"]
    with sync_playwright() as playwright:
        # Without Debian's package, Playwright uses its own build.
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium-headless-shell"), args=arguments)
        yield browser.new_context(**CONTEXT_OPTIONS)
        browser.close()


def open_page(context, url):
    """Opens a URL in a new tab. The list `page.errors` collects exceptions, failed requests and policy violations."""
    page = context.new_page()
    page.set_default_timeout(TIMEOUT * 1000)
    page.errors = []
    page.on("pageerror", lambda error: page.errors.append(error.stack or error.message))
    page.on("console", lambda log: log.type == "error" and page.errors.append(f"{log.text} {log.location['url']}"))
    deadline = time.monotonic() + TIMEOUT
    while True:
        try:
            page.goto(url)
            return page
        except Error as error:
            # Chromium aborts its requests whenever a container changes the host's networks. The error page of one
            # attempt can then interrupt the next, and so can an earlier attempt or a reload that has succeeded.
            if 'another navigation to "http' in error.message:
                # A login link works only once, so it is not opened again.
                page.wait_for_load_state()
                return page
            causes = ("ERR_NETWORK_CHANGED", 'another navigation to "chrome-error:')
            if not any(cause in error.message for cause in causes) or time.monotonic() > deadline:
                raise


def logged_in_page(chromium, broker, name, expected_errors=(), **options):
    """Yields a page of a user. It fails afterwards if a script has thrown, or if markup has had an effect."""
    with chromium.new_context(**CONTEXT_OPTIONS | options) as context:
        link = broker.http("/auth/links", json={"username": name}).json()["link"]
        page = open_page(context, f"{broker.url}/#{link.partition('#')[2]}")
        expect_connection(page, "live")
        yield page
        refusals = [f"status of {status}" for status in (400, 403, 404, 409)]
        assert not unexpected_errors(page, [*refusals, *expected_errors])
        expect(page.locator("main img, dialog img")).to_have_count(0)


def go_to(page, fragment):
    """Changes the fragment of the URL, as a user does in the address bar."""
    page.evaluate("fragment => { location.hash = fragment }", fragment)


def unexpected_errors(page, expected=()):
    """Returns the errors of a page so far, except those that contain one of the `expected` texts."""
    # Playwright delivers events only during a call.
    page.evaluate("0")
    # Other tests start containers, which change the host's networks. The web UI retries the aborted requests.
    expected = [*expected, "net::ERR_NETWORK_CHANGED"]
    return [error for error in page.errors if not any(text in error for text in expected)]


def wait_for_js(page, expression, seconds=TIMEOUT):
    """Waits until a JavaScript expression is truthy, and returns its value. An exception counts as false.

    `Page.wait_for_function` needs `eval`, which the content security policy of the web UI forbids.
    """
    deadline = time.monotonic() + seconds
    while True:
        try:
            if result := page.evaluate(expression):
                return result
        except Error as error:
            result = error.message
        assert time.monotonic() < deadline, f"not within {seconds} s: {expression}; last result: {result}"
        page.wait_for_timeout(50)


def expect_connection(page, state, seconds=TIMEOUT):
    """Waits until the navigation shows the state `live` or `reconnecting`."""
    expect(page.locator("#connection")).to_have_text(state, timeout=seconds * 1000)


def container_table(page):
    """Returns the text of the container table as {container: {column: text}}. The titles of rates are included."""
    text = "c.querySelector('span[title]')?.title ?? c.innerText"
    cells = f"Object.fromEntries([...r.cells].map(c => [[...c.classList].at(-1), {text}]))"
    return page.evaluate(f"Object.fromEntries({ROWS}.map(r => [r.querySelector('a').textContent, {cells}]))")


def open_view(page, fragment):
    """Goes to a view, and waits until all its parts are loaded."""
    go_to(page, fragment)
    # The page is drawn in a task that the event `hashchange` schedules.
    page.evaluate("new Promise(resolve => setTimeout(() => setTimeout(resolve, 10)))")
    wait_for_js(page, "document.querySelector('main h1') && !document.querySelector('.loading')")


def chart(page, title):
    return page.locator(".chart", has=page.get_by_role("heading", name=title, exact=True))


def drag_over(figure, start, end):
    """Selects a time range in a chart, between two fractions of its width."""
    plot = figure.locator(".plot")
    plot.scroll_into_view_if_needed()
    box = plot.bounding_box()
    mouse = figure.page.mouse
    mouse.move(box["x"] + box["width"] * start, box["y"] + box["height"] / 3)
    mouse.down()
    mouse.move(box["x"] + box["width"] * end, box["y"] + box["height"] / 3)
    mouse.up()


def row(scope, name):
    """Returns the row of a table whose header is `name`, which a note may follow."""
    return scope.get_by_role("rowheader", name=re.compile(rf"^{re.escape(name)}(\s|$)")).locator("..")


def message_row(page, payload):
    """Returns the row of a message, which has no name."""
    return page.get_by_role("row").filter(has=page.locator(".payload").and_(page.get_by_text(payload, exact=True)))


def press(scope, name):
    scope.get_by_role("button", name=name, exact=True).click()


def submit(scope, button, values=None):
    """Fills in the fields of a form by their labels, and presses a button."""
    for label, value in (values or {}).items():
        control = scope.get_by_label(label, exact=True).and_(scope.locator("input, select, textarea"))
        (control.select_option if control.evaluate("element => element.tagName") == "SELECT" else control.fill)(value)
    press(scope, button)


def use_dialog(page, opener, button, values=None, within=None):
    """Opens a dialog with the button `opener`, and submits it."""
    press(within or page, opener)
    submit(page.locator("dialog"), button, values)


def expect_status(page, text):
    """Waits for the message that tells the result of an action."""
    expect(page.locator("#status")).to_contain_text(text)


def accessibility_violations(page):
    """Returns what axe-core finds in the page."""
    # Loading axe-core again, or returning the checks that have passed, would take longer than the checks.
    if not page.evaluate("'axe' in window"):
        page.evaluate(AXE_SCRIPT)
    violations = page.evaluate("axe.run({ resultTypes: ['violations'] }).then(results => results.violations)")
    return [(page.url, violation["impact"], violation["id"], violation["nodes"][0]["html"]) for violation in violations]


def screenshot_views(context, url, directory, views):
    """Saves views in light, dark and narrow. `views` has the fragment of each by the name of its file."""
    desktop = {"viewport": DESKTOP}
    phone = {"viewport": PHONE, "device_scale_factor": 2, "is_mobile": True}
    for variant, theme, device in (("light", "light", desktop), ("dark", "dark", desktop), ("narrow", "light", phone)):
        with context.browser.new_context(storage_state=context.storage_state(), color_scheme=theme, **device) as other:
            page = open_page(other, url)
            for name, view in views.items():
                open_view(page, view)
                # Sparklines and marks have no loading state.
                page.wait_for_timeout(1500)
                page.screenshot(path=Path(directory) / f"{name}-{variant}.png")
