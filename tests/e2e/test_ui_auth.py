"""Logins, sessions, accounts and permissions in the web UI."""

import json
import re

import pytest
from playwright.sync_api import expect

from support import sample_data as data
from support import wait_for
from support.browser import (
    DESKTOP,
    PHONE,
    expect_connection,
    go_to,
    open_page,
    open_view,
    press,
    row,
    unexpected_errors,
    use_dialog,
)

PASSWORD = "correct horse"
NEW_PASSWORD = "battery staple"
# A pattern may contain almost any character.
HOSTILE_PERMISSION = "read <img src=x onerror=alert(1)>"


@pytest.fixture
def broker(start_cluster):
    return start_cluster(auth=True)[1]


@pytest.fixture
def root_link(broker):
    """The fragment of the login link that a new broker prints."""
    return wait_for(lambda: re.search(r"#login=[\w.-]+", broker.process.output()))[0]


@pytest.fixture
def page(context, broker):
    page = open_page(context, f"{broker.url}/#/cluster")
    yield page
    # Chromium logs each rejected request as an error.
    assert not unexpected_errors(page, ["status of 401", "status of 403"])


@pytest.fixture
def admin_page(page, root_link, screenshot):
    """The access view, after root has created the administrator `ada` and the browser has logged in as her."""
    go_to(page, root_link)
    expect(page.locator("#first-user")).to_be_visible()
    screenshot(page, "first-user-prompt")
    page.click("#first-user a")
    expect(page.locator("#first")).to_be_visible()
    screenshot(page, "first-user-form")
    submit(page, "first", username="ada", password=PASSWORD)
    expect_logged_in(page, "ada")
    return page


@pytest.fixture
def screenshot(screenshots):
    """Returns a function that saves a page in light, dark and narrow, if screenshots were requested."""

    def save(page, name):
        for variant, size in (("narrow", PHONE), ("dark", DESKTOP), ("light", DESKTOP)) if screenshots else ():
            page.emulate_media(color_scheme="dark" if variant == "dark" else "light")
            page.set_viewport_size(size)
            page.evaluate("scrollTo(0, 0)")
            page.screenshot(path=screenshots / f"{name}-{variant}.png", full_page=True)

    return save


def expect_logged_in(page, name):
    expect(page.locator("#account")).to_have_text(name)
    expect_connection(page, "live")


def secret(page):
    """Returns the key or the link that a dialog shows."""
    return page.inner_text("dialog .copy-box code")


def submit(page, form, **values):
    for name, value in values.items():
        page.fill(f"#{form} [name={name}]", value)
    page.keyboard.press("Enter")


def status_without_session_header(page, path):
    return page.evaluate("path => fetch(path).then(response => response.status)", path)


def test_without_a_session_there_is_only_the_login_form(page, screenshot):
    expect(page.locator("#login")).to_be_visible()
    expect(page.locator("nav")).to_have_count(0)
    expect(page.locator(".login")).to_contain_text(re.compile("aklight .*login-link"))
    assert status_without_session_header(page, "api/last?match=%23") == 401
    screenshot(page, "login")


def test_a_link_logs_in_once(page, root_link):
    expect(page.locator("#login")).to_be_visible()
    go_to(page, root_link)
    expect_logged_in(page, "root")
    expect(page).to_have_url(re.compile("#/cluster$"))
    history = page.context.new_cdp_session(page).send("Page.getNavigationHistory")
    assert "login=" not in json.dumps([entry["url"] for entry in history["entries"]])
    [cookie] = page.context.cookies()
    assert cookie["httpOnly"] and cookie["sameSite"] == "Strict" and not page.evaluate("document.cookie")
    assert status_without_session_header(page, "auth/keys/producer") == 401

    # A used link does not end the session.
    view = page.query_selector("#view > *")
    go_to(page, root_link)
    view.wait_for_element_state("hidden")
    expect_logged_in(page, "root")

    with page.expect_event("load"):
        page.click("#logout")
    expect(page.locator("#login")).to_be_visible()
    assert not page.context.cookies()
    go_to(page, root_link)
    expect(page.locator("#login")).to_contain_text("already used")


def test_the_first_administrator_replaces_the_session_of_root(admin_page):
    admin_page.click("#account")
    expect(row(admin_page.locator("table.sessions"), "ada")).to_be_visible()
    expect(row(admin_page.locator("table.sessions"), "root")).to_have_count(0)


def test_a_key_is_created_and_deleted_and_a_revoked_session_loses_its_data(admin_page, broker, screenshot):
    page = admin_page
    open_view(page, "#/access/keys")
    use_dialog(page, "Add key", "Add", {"Name": "web", "Role": "producer"})
    key = secret(page)
    press(page, "Copy")
    expect(page.locator("#status")).to_contain_text("Copied")
    press(page, "Close")
    expect(row(page.locator("table.keys"), "web")).to_be_visible()
    screenshot(page, "access")
    container = data.container("confidential", "debian:bookworm-slim", 5, 20)
    data.send(broker, data.records_at(data.now_ms(), [container]), key=key)
    use_dialog(page, "Delete", "Delete", within=row(page.locator("table.keys"), "web"))
    expect(row(page.locator("table.keys"), "web")).to_have_count(0)

    page.click("nav a[data-view=overview]")
    expect(page.locator(".containers th.name a")).to_have_text(["confidential"])
    for session in broker.http("/auth/sessions").json():
        broker.http(f"/auth/sessions/{session['id']}", method="DELETE")
    expect(page.locator("#login")).to_contain_text("You were logged out")
    assert "confidential" not in page.content()


def test_a_password_logs_in_and_can_be_changed(admin_page, broker, screenshot):
    page = admin_page
    with page.expect_event("load"):
        page.click("#logout")
    submit(page, "login", username="ada", password="wrong horse")
    expect(page.locator("#login")).to_contain_text("wrong name or password")
    screenshot(page, "login-failed")
    submit(page, "login", password=PASSWORD)
    expect_logged_in(page, "ada")
    expect(page).to_have_url(re.compile("#/access$"))

    page.click("#account")
    with page.expect_event("load"):
        use_dialog(page, "Change password", "Change", {"Current password": PASSWORD, "New password": NEW_PASSWORD})
    expect_logged_in(page, "ada")
    open_view(page, "#/alerts/deliveries")
    press(page, "Send test notification")
    expect(page.locator("#status")).to_contain_text("It takes effect when a consumer is running")
    login = broker.http("/auth/login", json={"username": "ada", "password": NEW_PASSWORD}, key=None).json()
    [action] = broker.http("/api/last?match=actions/alerts", key=login["access_token"]).json()["records"]
    assert action["payload"]["by"] == "ada"


def test_a_user_with_custom_permissions_sees_only_what_they_allow(admin_page, broker, screenshot):
    page = admin_page
    broker.http("/metrics/shop/orders", b"41")
    use_dialog(page, "Add user", "Add", {"Username": "bob", "Role": "custom"})
    expect(page.locator("dialog .error")).to_have_text("Permissions: write at least one permission")
    page.keyboard.insert_text(f"read metrics/shop/#\n{HOSTILE_PERMISSION}")
    press(page, "Add")
    link = secret(page)
    press(page, "Close")
    expect(row(page.locator("table.users"), "bob").locator("code")).to_contain_text([HOSTILE_PERMISSION])
    expect(page.locator("main img")).to_have_count(0)

    with page.expect_event("load"):
        page.click("#logout")
    page.goto("about:blank")
    page.goto(link)
    expect(page.locator("#account")).to_have_text("bob")
    expect(page).to_have_url(f"{broker.url}/")
    expect(page.locator("main")).to_contain_text("Access denied: bob may not read")
    expect(page.locator(".notice:visible")).to_have_count(0)
    screenshot(page, "forbidden")
    page.click("nav a[data-view=explore]")
    expect(page.locator(".custom-metrics")).to_contain_text("metrics/shop/orders")
    page.click("#account")
    expect(row(page.locator("table.sessions"), "bob")).to_be_visible()
    expect(page.locator(".tabs a")).to_have_text(["Your account"])

    # Swagger UI uses the session.
    operation = open_page(page.context, f"{broker.url}/docs").locator("[id$=get_auth_me]")
    for button in (".opblock-summary-control", ".try-out__btn", ".execute"):
        operation.locator(button).click()
    expect(operation.locator(".live-responses-table")).to_contain_text("bob")


def test_an_insecure_broker_needs_no_login_and_shows_a_warning(context, broker, screenshot):
    # The flag applies even if the broker has a secret and accounts.
    broker.http("/auth/register", json={"username": "ada", "password": PASSWORD})
    broker.kill()
    broker.cluster.has_auth = False
    broker.cluster.start("--insecure", f"--cluster-secret-file={broker.cluster.secret_file}")
    page = open_page(context, broker.url)
    expect_connection(page, "live")
    expect(page.locator("#insecure")).to_be_visible()
    expect(page.locator("#account")).to_be_hidden()
    screenshot(page, "insecure")
