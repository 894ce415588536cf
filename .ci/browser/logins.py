"""Tests the page of a closed broker: links, passwords, sessions, accounts and narrow rights."""
import json
import os
import urllib.request

import chromium
import records
from pages import LIVE, NAMES, NARROW, WIDE, expect, shows

TEXT = "document.body.innerText"
FORM = "!!document.querySelector('#login')"
SECRET = "document.querySelector('[data-list=\"auth/{}\"] .secret input')?.value"
PASSWORD, NEW_PASSWORD = "correct horse", "battery staple"
# A right with markup in it. A pattern may contain almost any character.
NASTY = "read <img src=x onerror=alert(1)>"
CONTAINER = records.container("confidential", "debian:bookworm-slim", 5, 20)
# A browser logs each refused request as an error.
REFUSALS = ("status of 401", "status of 403")


def logged_in(name):
    return f"document.querySelector('#who span').textContent === '{name}'"


def row(which, name):
    return f"[...document.querySelectorAll('[data-list=\"auth/{which}\"] tbody tr')].find(r => r.cells[0].firstChild.textContent === '{name}')"


def submit(tab, form, **values):
    for name, value in values.items():
        tab.click(f"#{form} [name={name}]")
        tab.run("document.activeElement.select()")
        tab.write(value)
    tab.key("Enter", "\r")


def ask(broker, method, path, body=None, token=None):
    headers = {"Content-Type": "application/json"} | ({"Authorization": f"Bearer {token}"} if token else {})
    request = urllib.request.Request(broker.url + path, body and json.dumps(body).encode(), headers, method=method)
    with urllib.request.urlopen(request, timeout=chromium.PATIENCE) as answer:
        return json.load(answer)


def photographer(tab, folder):
    """Returns a function that takes pictures of what the tab shows, wide and narrow, if there is a folder."""
    def picture(name):
        if not folder:
            return
        os.makedirs(folder, exist_ok=True)
        for look, theme, (width, height) in (("light", "light", WIDE), ("dark", "dark", WIDE), ("narrow", "light", NARROW)):
            tab.run(f"document.documentElement.dataset.theme = '{theme}'; scrollTo(0, 0)")
            tab.size(width, height)
            tab.size(width, max(height, tab.run("document.documentElement.scrollHeight")))
            tab.picture(os.path.join(folder, f"{name}-{look}.png"))
        tab.size(*WIDE)
    return picture


def follows_a_link(tab, link, picture):
    shows(tab, "without a session, the page shows the login form and no views", f"{FORM} && document.querySelector('nav').hidden")
    expect("the form says how to get a link", tab.run(f"{TEXT}.includes('aklight login-link')"))
    expect("the broker gives it no data", tab.run("fetch('api/last?match=%23').then(a => a.status)") == 401)
    picture("login")
    tab.run(f"location.hash = '{link}'")
    shows(tab, "a link that is pasted into the tab logs it in, and the view is kept", f"{logged_in('root')} && {LIVE} && location.hash === '#/cluster'")
    expect("the link is not in the tab's history", "login=" not in json.dumps([one["url"] for one in tab.call("Page.getNavigationHistory")["entries"]]))
    [cookie] = tab.call("Network.getCookies")["cookies"]
    expect("the cookie is HttpOnly and SameSite=Strict", cookie["httpOnly"] and cookie["sameSite"] == "Strict" and not tab.run("document.cookie"))
    expect("the cookie alone gives no data", tab.run("fetch('auth/keys/producer').then(a => a.status)") == 401)
    tab.run(f"window.before = document.querySelector('main > *'); location.hash = '{link}'")
    shows(tab, "a used link does not disturb a browser that is logged in", f"!before.isConnected && {logged_in('root')} && {LIVE}")


def creates_accounts(tab, broker, picture):
    """Returns the link of a user who may read no container and no alert."""
    shows(tab, "root is invited to create an account", "!document.querySelector('#invite').hidden")
    picture("invite")
    tab.click("#invite a")
    tab.wait("the form for the first user is shown", "!!document.querySelector('#first')")
    picture("first")
    submit(tab, "first", username="ada", password=PASSWORD)
    shows(tab, "the new administrator is logged in, and root is not", f"{logged_in('ada')} && {LIVE} && {row('sessions', 'ada')} && !{row('sessions', 'root')}")
    submit(tab, "user", username="bob", rights=f"read metrics/shop/#, {NASTY}")
    link = shows(tab, "a user without a password gets a link", SECRET.format("users"))
    shows(tab, "markup in a right is shown as text", f"{row('users', 'bob')}.innerText.includes('{NASTY}') && !document.querySelector('main img')")
    submit(tab, "key", key="web", rights="producer")
    key = shows(tab, "a new key is shown", SECRET.format("keys"))
    tab.click("[data-list='auth/keys'] .secret button")
    shows(tab, "it can be copied", f"{TEXT}.includes('Copied') && !!{row('keys', 'web')}")
    picture("access")
    sender = records.Sender(broker.address, key=key)
    sender.send([*records.of_moment(records.now_ms(), [CONTAINER], records.PRODUCER), ("metrics/shop/orders", "shop", {"value": 41})])
    sender.close()
    tab.run(f"window.confirm = () => true; {row('keys', 'web')}.querySelector('button:last-child').click()")
    shows(tab, "it can be deleted", f"!{row('keys', 'web')}")
    return link


def uses_passwords(tab, broker, used, picture):
    # The mark is gone when the page has reloaded itself.
    tab.run("window.isOld = true")
    tab.click("#logout")
    shows(tab, "after a logout, the form is shown", f"!window.isOld && {FORM}")
    expect("the cookie is gone", not tab.call("Network.getCookies")["cookies"])
    tab.run(f"location.hash = '{used}'")
    shows(tab, "a link works only once", f"{FORM} && {TEXT}.includes('already used')")
    submit(tab, "login", username="ada", password="wrong horse")
    shows(tab, "a wrong password is reported", f"{TEXT}.includes('wrong name or password')")
    picture("login-wrong")
    submit(tab, "login", password=PASSWORD)
    shows(tab, "the password logs in, and the view is kept", f"{logged_in('ada')} && {LIVE} && location.hash === '#/access'")
    tab.run("window.isOld = true")
    tab.click(".access summary")
    submit(tab, "password", password=PASSWORD, new_password=NEW_PASSWORD)
    shows(tab, "a user who changes the password stays logged in", f"!window.isOld && {logged_in('ada')} && {LIVE}")
    tab.run("import('./page/api.js').then(api => api.act({action: 'test', rule: '+', match: '#'}))")
    token = ask(broker, "POST", "auth/login", {"username": "ada", "password": NEW_PASSWORD})["access_token"]
    [action] = ask(broker, "GET", "api/last?match=actions/alerts", token=token)["records"]
    expect("an action has the account's name", action["payload"]["by"] == "ada")
    tab.click("nav a[data-view=overview]")
    shows(tab, "the key's records are shown", f"{NAMES}.includes('confidential')")
    for session in ask(broker, "GET", "auth/sessions", token=token):
        ask(broker, "DELETE", f"auth/sessions/{session['id']}", token=token)
    shows(tab, "a session that is ended elsewhere returns to the form", f"{FORM} && {TEXT}.includes('You were logged out')")
    expect("the data is gone", not tab.run("document.documentElement.outerHTML.includes('confidential')"))


def has_narrow_rights(tab, broker, link, picture):
    tab.call("Page.navigate", url="about:blank")
    tab.call("Page.navigate", url=link)
    shows(tab, "a link logs a new page in, and is gone from the address", f"{logged_in('bob')} && location.href === '{broker.url}'")
    calm = "[...document.querySelectorAll('.notice')].every(n => n.hidden)"
    shows(tab, "a view says which right is missing, without an alarm", f"{TEXT}.includes('No containers are shown: bob may not read') && {calm}")
    picture("forbidden")
    tab.click("nav a[data-view=metrics]")
    shows(tab, "what the user may read is shown", "document.querySelector('.chart')?.innerText.includes('metrics/shop/orders')")
    tab.click("#who")
    shows(tab, "only an administrator sees users and keys", f"{row('sessions', 'bob')} && document.querySelectorAll('[data-list]').length === 1")


def uses_swagger_ui(tab, broker):
    tab.call("Page.navigate", url=f"{broker.url}docs")
    operation = "[id$=get_auth_me]"
    for button in (".opblock-summary-control", ".try-out__btn", ".execute"):
        tab.wait(f"{button} is shown", f"!!document.querySelector('{operation} {button}')")
        tab.run(f"document.querySelector('{operation} {button}').click()")
    shows(tab, "Swagger UI uses the session", f"!!document.querySelector('{operation} .live-responses-table')?.innerText.includes('bob')")


def closed(browser, broker, link, folder):
    """`link` is the part of root's link that begins with `#`. Pictures are written to `folder`, if it is given."""
    tab = chromium.Tab(browser, f"{broker.url}#/cluster")
    picture = photographer(tab, folder)
    follows_a_link(tab, link, picture)
    link_of_bob = creates_accounts(tab, broker, picture)
    uses_passwords(tab, broker, link, picture)
    has_narrow_rights(tab, broker, link_of_bob, picture)
    errors = [text for text in tab.errors() if not any(refusal in text for refusal in REFUSALS)]
    expect(f"no exceptions, and no violations of the page's policy: {errors}", not errors)
    uses_swagger_ui(tab, broker)
    tab.close()


def insecure(browser, broker, folder):
    tab = chromium.Tab(browser, broker.url)
    shows(tab, "an insecure broker needs no login, and the page warns", f"{LIVE} && document.querySelector('#insecure').checkVisibility() && document.querySelector('#who').hidden")
    photographer(tab, folder)("insecure")
    tab.close()
