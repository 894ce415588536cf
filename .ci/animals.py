"""Checks that the page, `top` and the consumer show the containers of deploy/docker/zoo.yml correctly. They run beside
those of docker-compose.yml, and each has a different problem, or none.

The table `ANIMALS` holds the expected state of each container. The values that the page and `top` show are
converted to one form, and compared with the table.
"""
import contextlib
import datetime
import json
import os
import re
import sys
import tempfile
import urllib.parse

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "browser"))
from deployment import HOST, ROOT, run, until
from pages import LIVE, NAMES, ROWS, expect, rows, shows
from terminal import Terminal

PRODUCER = HOST
# The maximum time until all containers are in their state. Three restarts of `flapping` take longest.
SETTLING_SECONDS_MAX = 180
# The maximum time until a value is shown. Values are measured once a second, drawn twice a second, and vary.
SEEN_SECONDS_MAX = 30
# The maximum time until the consumer reports an alert. A rule may wait for a minute before it fires, and a
# container's labels are sent once a minute.
RINGING_SECONDS_MAX = 180
# The lines of a terminal that has room for all of them, and for those of docker-compose.yml.
LINES = 32
MIB = 1 << 20
UNITS = {"B": 1, "KiB": 1 << 10, "MiB": MIB, "GiB": 1 << 30, "kB": 1e3, "MB": 1e6, "GB": 1e9}

# The expected state of each container: a word or two, CPU in percent of one CPU, memory and limit in bytes, and
# network and disk in bytes a second.
ANIMALS = {
    "idle": lambda a: a["says"] == "running" and a["cpu"] < 1,
    "busy": lambda a: a["says"] == "running" and a["cpu"] > 2,
    "limited": lambda a: 3 < a["cpu"] < 24 and 80 * MIB < a["memory"] < 100 * MIB and a["limit"] == 128 * MIB,
    "throttled": lambda a: 2 < a["cpu"] < 8,
    "flapping": lambda a: a["says"] in ("running", "restarting", "exited code 1") and a["restarts"] >= 3,
    "leaky": lambda a: a["restarts"] >= 1 and a["limit"] == 48 * MIB,
    "unhealthy": lambda a: a["says"] == "unhealthy",
    "healthy": lambda a: a["says"] == "healthy" and a["cpu"] < 5,
    "talker": lambda a: a["sent"] > 50e3 and a["sent"] > 5 * a["received"],
    "listener": lambda a: a["received"] > 50e3 and a["received"] > 5 * a["sent"],
    "writer": lambda a: a["says"] == "running" and a["written"] > 100e3,
    "crashed": lambda a: a["says"] == "exited code 3" and a["cpu"] is None,
    "done": lambda a: a["says"] == "exited code 0" and a["cpu"] is None,
}
# The expected alerts: the rule, the container, and a pattern for the rest of the line.
ALERTS = [
    ("container-failed", "leaky", r"was OOM-killed.*memory [▁-█]{5,} \d+\.\d %"),
    ("container-restarting", "leaky", r"was OOM-killed.*memory [▁-█]{5,} \d+\.\d %"),
    ("container-failed", "flapping", r"stopped with exit code 1\b"),
    ("container-failed", "crashed", r"exit code 3"),
    ("container-unhealthy", "unhealthy", r"is unhealthy"),
    ("container-restarting", "flapping", r"restarted \d+ times in 10 minutes"),
    ("container-throttled", "throttled", r"limit > 50, for 1m"),
    ("label-memory", "limited", r"is [67]\d\.\d %, limit > 60, for 1\ds"),
]
QUIET = ["idle", "healthy", "done"]


class Zoo:
    """The containers of deploy/docker/zoo.yml, the deployment that watches them, a browser tab with broker1's page,
    and the `aklight` whose `top` is tested."""

    def __init__(self, deployment, project, binary=None):
        self.d, self.project, self.binary, self.tab = deployment, project, binary, None
        self.key_file = tempfile.NamedTemporaryFile("w", prefix="aklight-zoo-")

    def compose(self, *arguments, **options):
        return run(*self.d.compose_command, "-f", "deploy/docker/zoo.yml", "-p", self.project, *arguments, **options)

    def start(self):
        self.remove()
        self.began = datetime.datetime.now(datetime.timezone.utc)
        self.compose("up", "-d", timeout=180)

    def remove(self):
        # If the engine restarts a container while it is removed, the container's endpoint may stay in the
        # network. The network then cannot be removed until the engine itself is restarted.
        for name in filter(None, map(self.name, ("flapping", "leaky"))):
            run("docker", "update", "--restart", "no", name, check=False)
        said = self.compose("down", "-v", "-t", "1", "--remove-orphans", check=False, timeout=180)
        for line in said.splitlines():
            if "error" in line:
                print(line, flush=True)

    def up(self, **options):
        """Starts what a check has stopped."""
        self.d.up(**options)

    def name(self, animal):
        labels = f"label=com.docker.compose.project={self.project}", f"label=com.docker.compose.service={animal}"
        return run("docker", "ps", "-a", "--format", "{{.Names}}", "--filter", labels[0], "--filter", labels[1]).strip()

    def inspect(self, animal, what):
        return run("docker", "inspect", "-f", what, self.name(animal)).strip()

    def ends(self, animal):
        """Returns the exit codes with which a container has ended so far, from the engine's events."""
        until_now = datetime.datetime.now(datetime.timezone.utc)
        said = run("docker", "events", "--since", self.began.isoformat(), "--until", until_now.isoformat(), "--format",
                   "{{.Actor.Attributes.exitCode}}", "--filter", f"container={self.name(animal)}", "--filter", "event=die")
        return said.split()

    def counts_disks(self):
        """Whether the engine counts what containers write. With control groups v1, some kernels count this only
        after a container of the machine had a limit on its disk. Until then, no program can know it."""
        written = run("docker", "stats", "--no-stream", "--format", "{{.BlockIO}}", self.name("writer")).split("/")[1]
        return written.strip() != "0B"

    @property
    def url(self):
        return f"http://localhost:{self.d.brokers[0].http_port}/"

    def view(self, animal):
        return f"#/c/{PRODUCER}/{self.name(animal)}"


def last_seen(what, seconds, look):
    """Waits until `look` returns true, and returns the values that it found. On a timeout, the error shows the
    last values."""
    seen = []

    def holds():
        fine, seen[:] = look()
        return fine

    try:
        until(what, seconds, holds)
    except AssertionError:
        raise AssertionError(f"not within {seconds} s: {what}; last seen: {seen}") from None
    return seen


# ---- the animals themselves ---------------------------------------------------------------


def the_animals_are_what_they_are(zoo):
    def look():
        restarts, ends = int(zoo.inspect("flapping", "{{.RestartCount}}")), zoo.ends("leaky")
        health = [zoo.inspect(animal, "{{.State.Health.Status}}") for animal in ("unhealthy", "healthy")]
        return restarts >= 3 and "137" in ends and health == ["unhealthy", "healthy"], [restarts, ends, health]

    restarts, ends, _ = last_seen("the restarts of flapping, the ends of leaky, and the health checks", SETTLING_SECONDS_MAX, look)
    return f"flapping was restarted {restarts} times, leaky ended with exit codes {', '.join(ends)}"


# ---- the page -----------------------------------------------------------------------------


def amount(text, sign=""):
    """Returns the first number of bytes after a sign: `↓ 406 kB/s` → 406000."""
    found = re.search(rf"{sign}\s*([\d.]+)\s?([kKMGi]*B)", text)
    return float(found[1]) * UNITS[found[2]] if found else None


def of_page(row):
    """Converts a row of the page to the form of `ANIMALS`."""
    word, _, detail = row["state"].partition("\n")
    ended = re.search(r"code \d+", detail)
    number = lambda text: float(text.replace(",", "")) if re.fullmatch(r"[\d.,]+", text) else None
    return {
        "says": f"{word} {ended[0]}" if word == "exited" and ended else word,
        "cpu": number(row["cpu"].split(" ")[0].split("\n")[0]),
        "memory": amount(row["memory"]), "limit": amount(row["memory"], "of"),
        "received": amount(row["network"], "↓"), "sent": amount(row["network"], "↑"),
        "read": amount(row["disk"], "r"), "written": amount(row["disk"], "w"),
        "restarts": number(row["restarts"]),
    }


def each_is_as_it_is(zoo, read, where):
    """Waits until the values that `read` returns, {container: values}, match the table for each container."""
    for animal, holds in ANIMALS.items():
        if animal == "writer" and not zoo.counts_disks():
            print(f"  skipped: the engine does not count what {animal} writes", flush=True)
            continue
        name = zoo.name(animal)

        def look():
            seen = read().get(name)
            try:
                return bool(seen and holds(seen)), [seen]
            except TypeError:
                # A value is not available yet.
                return False, [seen]

        last_seen(f"{where} shows {animal} correctly", SEEN_SECONDS_MAX, look)
    print(f"  ok: {where} shows all {len(ANIMALS)} containers correctly", flush=True)
    name = zoo.name("private")
    assert name and name not in read(), f"{where} shows {name}, which must not be watched"


def the_page_opens_and_shows_each_as_it_is(zoo):
    tab = zoo.tab
    shows(tab, "the page is live", LIVE)
    # Keeps all states that the page shows, because some are shown only for a second.
    tab.run("""(() => {
        window.said = {};
        const look = () => document.querySelectorAll('.containers tbody tr').forEach((row) => {
            const name = row.querySelector('a').textContent;
            (window.said[name] ??= new Set()).add(row.querySelector('td.state').innerText);
        });
        new MutationObserver(look).observe(document.querySelector('main'), { subtree: true, childList: true, characterData: true });
    })()""")
    each_is_as_it_is(zoo, lambda: {name: of_page(row) for name, row in rows(tab).items()}, "the page")
    table = rows(tab)
    for animal, column, text in (("limited", "cpu", "of 0.2 CPU"), ("throttled", "cpu", "of 0.05 CPU"), ("throttled", "state", "throttled")):
        expect(f"{animal}: {text}", text in table[zoo.name(animal)][column])
    # An engine may restart a container after a tenth of a second. If it is asked later, it no longer reports the
    # restart, and the page shows an exit instead.
    for animal, ending in (("leaky", "killed for memory"), ("flapping", "restarting|exited")):
        shows(tab, f"{animal}: the page has shown '{ending}'",
              f"[...window.said[{json.dumps(zoo.name(animal))}] ?? []].some(text => /{ending}/.test(text))", 4 * SEEN_SECONDS_MAX)


def measured(what):
    """Returns {container: value} for the running containers, from `docker stats`."""
    said = run("docker", "stats", "--no-stream", "--format", "{{.Name}} {{." + what + "}}")
    split = [line.split(" ", 1) for line in said.splitlines()]
    return {name: float(text.rstrip("%")) if text.endswith("%") else amount(text) for name, text in split if text[0].isdigit()}


def the_page_sorts_by_what_is_really_largest(zoo):
    tab = zoo.tab
    for column, what, share in (("memory", "MemUsage", 0.9), ("cpu", "CPUPerc", 0.5)):
        if column not in tab.run("document.querySelector('.containers th[aria-sort]').className"):
            tab.click(f".containers th.{column} button")

        def look():
            truth = measured(what)
            top = tab.run(f"{NAMES}[0]")
            return truth.get(top, 0) >= share * max(truth.values()), [top, truth]

        top, truth = last_seen(f"the container with the largest {column} is first", SEEN_SECONDS_MAX, look)
        order = tab.run("document.querySelector('.containers th[aria-sort]').getAttribute('aria-sort')")
        expect(f"{column} is sorted in descending order, and {top} is first, as in `docker stats`", order == "descending")


def the_page_filters(zoo):
    tab = zoo.tab
    wanted = sorted(zoo.name(animal) for animal in ("limited", "leaky", "listener"))
    prefix = os.path.commonprefix(wanted)
    tab.key("/", "/")
    shows(tab, "the key / focuses the filter", "document.activeElement.id === 'filter'")
    tab.write(f"metrics/docker/{PRODUCER}/{prefix}#")
    shows(tab, f"{prefix}# leaves three containers", f"{NAMES}.sort().join() === {json.dumps(','.join(wanted))}")
    tab.key("Escape")
    tab.write("unhealthy")
    shows(tab, "a word leaves one container", f"{NAMES}.join() === {json.dumps(zoo.name('unhealthy'))}")
    tab.key("Escape")
    shows(tab, "Escape shows all containers", f"{ROWS}.length > {len(ANIMALS)}")


def the_page_opens_a_container(zoo):
    tab = zoo.tab
    tab.run(f"{ROWS}.find(r => r.querySelector('a').textContent === {json.dumps(zoo.name('limited'))}).querySelector('a').click()")
    shows(tab, "charts are drawn", "[...document.querySelectorAll('.plot')].filter(p => p.checkVisibility()).length === 6 && document.querySelectorAll('.plot path.line').length >= 6")
    names = "[...document.querySelectorAll('.limit-name')].map(t => t.textContent)"
    shows(tab, "the charts have lines for the limits", f"{names}.includes('limit 0.2 CPU') && {names}.includes('limit 128 MiB')")
    shows(tab, "the rule in its label is shown", "document.querySelector('.facts').innerText.includes('> 60 for 10s clear < 50')")
    tab.run(f"location.hash = {json.dumps(zoo.view('leaky'))}")
    died = "[...document.querySelectorAll('.events li')].find(l => l.innerText.includes('ended with code 137, killed for memory'))"
    shows(tab, "the end of leaky is listed: code 137, killed for memory", f"!!{died}")
    shows(tab, "the kernel's event is listed: out of memory", "document.querySelector('.events').innerText.includes('out of memory')")
    tab.run(f"{died}.querySelector('summary').click()")
    minute = f"[...{died}.querySelectorAll('.minute')].find(m => m.innerText.startsWith('Memory') && m.innerText.includes(' %'))"
    text = shows(tab, "its last minute is shown", f"{minute}.querySelectorAll('rect').length >= 10 && {minute}.innerText")
    filled = float(re.search(r"highest ([\d.]+) %", text)[1])
    expect(f"in that minute the memory reached {filled} % of the limit", filled > 80)


def an_acknowledgement_reaches_the_consumer(zoo):
    tab = zoo.tab
    topic = f"metrics/docker/{PRODUCER}/{zoo.name('leaky')}/state"
    tab.click("nav a[data-view=alerts]")
    about = f"l.innerText.includes('container-failed') && l.innerText.includes({json.dumps(zoo.name('leaky'))})"
    one = f"[...document.querySelectorAll('.alerts')[0].children].find(l => {about})"
    shows(tab, "the alert of leaky is firing", f"!!{one}", RINGING_SECONDS_MAX)
    tab.run(f"{one}.querySelector('.buttons button').click()")
    shows(tab, "the page says who acknowledged it", f"{one}.innerText.includes('acknowledged by root')")
    newest = lambda pattern: json.loads(zoo.d.broker.ask(f"LAST|{pattern}")[0][5])
    record = newest("actions/alerts")
    expect("the record is in actions/alerts", (record["action"], record["rule"], record["match"]) == ("acknowledge", "container-failed", topic))
    (taken,) = last_seen("the consumer applies the acknowledgement", SEEN_SECONDS_MAX, lambda: (lambda alert: (
        alert.get("acknowledged_by") == "root" and alert["state"] == "firing", [alert]))(newest(f"alerts/container-failed/{topic}")))
    expect("the consumer has applied the acknowledgement", taken["rule"] == "container-failed")


def the_page_survives_the_death_of_its_broker(zoo):
    tab = zoo.tab
    tab.click("nav a[data-view=cluster]")
    shows(tab, "three brokers are alive", "[...document.querySelectorAll('main td')].filter(cell => cell.textContent === 'alive').length === 3")
    tab.click("nav a[data-view=overview]")
    zoo.d.signal(["kill"], "broker1")
    shows(tab, "the page says that it reconnects", "!document.querySelector('#notice').hidden && document.querySelector('#link').textContent === 'reconnecting'")
    zoo.d.signal(["start"], "broker1")
    shows(tab, "the page is live again by itself", f"{LIVE} && document.querySelector('#notice').hidden", 2 * SEEN_SECONDS_MAX)
    before = tab.run(f"{ROWS}.map(r => r.innerText).join()")
    shows(tab, "its values change again", f"{ROWS}.map(r => r.innerText).join() !== {json.dumps(before)}")
    # Broken connections, and status 503 from a broker that is starting, are expected. The machine's networks
    # change when containers start and stop.
    asked = ("net::ERR_CONNECTION", "net::ERR_INCOMPLETE", "net::ERR_EMPTY", "net::ERR_SOCKET", "net::ERR_NETWORK_CHANGED", "status of 503")
    rest = [text for text in tab.errors() if not any(known in text for known in asked)]
    expect(f"no exceptions, and no violations of the page's policy: {rest}", not rest)


PAGE = [
    the_page_opens_and_shows_each_as_it_is,
    the_page_sorts_by_what_is_really_largest,
    the_page_filters,
    the_page_opens_a_container,
    an_acknowledgement_reaches_the_consumer,
    the_page_survives_the_death_of_its_broker,
]


# ---- the consumer -------------------------------------------------------------------------


def the_consumer_rings_for_whom_it_must_and_for_nobody_else(zoo):
    def rung(animal):
        place = f": {zoo.name(animal)} on {PRODUCER}"
        return [line for line in zoo.d.logs("consumer1").splitlines() if "*** THRESHOLD EXCEEDED ***" in line and place in line]

    for rule, animal, text in ALERTS:
        last_seen(f"{rule} fires for {animal}: {text}", RINGING_SECONDS_MAX, lambda: (lambda lines: (
            any(f" {rule}: " in line and re.search(text, line) for line in lines), lines))(rung(animal)))
    for animal in QUIET:
        assert not rung(animal), rung(animal)
    assert zoo.name("private") not in zoo.d.logs("consumer1")
    return f"{len(ALERTS)} alerts; none for {', '.join(QUIET)}"


# ---- PromQL -------------------------------------------------------------------------------


def series(zoo, query):
    """Returns the labels and the value of each series that a query finds now."""
    _, answer = zoo.d.broker.get("/api/v1/query?" + urllib.parse.urlencode({"query": query}))
    return [(it["metric"], float(it["value"][1])) for it in answer["data"]["result"]] if answer else []


def each_query_of_the_dashboard_has_values(zoo):
    board = json.loads((ROOT / "deploy/grafana/aklight.json").read_text())
    queries = [target["expr"] for panel in board["panels"] for target in panel["targets"]]
    for query in queries:
        if "container_fs_" in query and not zoo.counts_disks():
            continue
        for variable, value in (("$host", PRODUCER), ("$container", ".*"), ("$__rate_interval", "1m")):
            query = query.replace(variable, value)
        # Without its default, a query over a wrong name finds nothing.
        query = query.removesuffix(" or vector(0)")
        until(query, SEEN_SECONDS_MAX, lambda: series(zoo, query))
    ((_, memory),) = series(zoo, f'container_memory_working_set_bytes{{name="{zoo.name("limited")}"}}')
    assert 80 * MIB < memory < 100 * MIB, memory
    return f"{len(queries)} queries"


def a_container_with_a_label_is_scraped(zoo):
    link = f"{zoo.project}_default", zoo.d.container("producer1")
    run("docker", "network", "connect", *link)
    try:
        ((labels, value),) = until("the exporter is scraped", 2 * SEEN_SECONDS_MAX, lambda: series(zoo, "animals_fed"))
    finally:
        run("docker", "network", "disconnect", *link)
    assert (labels["job"], value) == ("exporter", 13), (labels, value)


PROMQL = [each_query_of_the_dashboard_has_values, a_container_with_a_label_is_scraped]


# ---- top ----------------------------------------------------------------------------------


def of_top(row):
    """Converts a row of `top --once --output json` to the form of `ANIMALS`."""
    says = row["state"]
    if says == "running" and row["health"] != "none":
        says = row["health"]
    if says == "exited":
        says = f"exited code {row['exit_code']}"
    names = {"cpu": "cpu_percent", "memory": "memory_bytes", "limit": "memory_limit_bytes", "received": "rx_bytes_s",
             "sent": "tx_bytes_s", "read": "read_bytes_s", "written": "written_bytes_s", "restarts": "restarts"}
    return {"says": says} | {ours: row[theirs] for ours, theirs in names.items()}


def top_command(zoo):
    brokers = ",".join(f"127.0.0.1:{broker.port}" for broker in zoo.d.brokers)
    http = ",".join(f"127.0.0.1:{broker.http_port}" for broker in zoo.d.brokers)
    zoo.key_file.seek(0)
    print(zoo.d.brokers[0].key, file=zoo.key_file, flush=True)
    return [os.path.abspath(zoo.binary), "top", "--brokers", brokers, "--http", http, "--key-file", zoo.key_file.name]


def top_shows_each_as_it_is(zoo):
    once = lambda: {row["name"]: of_top(row) for row in json.loads(run(*top_command(zoo), "--once", "--output", "json"))}
    each_is_as_it_is(zoo, once, "top")
    text = run(*top_command(zoo), "--once")
    for animal, word in (("crashed", "exited 3"), ("unhealthy", "unhealthy"), ("limited", "/ 128M")):
        assert re.search(rf"^{re.escape(zoo.name(animal))} .* {re.escape(word)}", text, re.M), text


@contextlib.contextmanager
def live_top(zoo):
    """Runs `top` in a terminal that shows all containers."""
    names = [zoo.name(animal) for animal in ANIMALS]
    with tempfile.TemporaryDirectory(prefix="aklight-zoo-") as folder:
        terminal = Terminal(folder, " ".join(top_command(zoo)), LINES)
        try:
            terminal.wait("all containers are shown", lambda text: all(name in text for name in names))
            yield terminal
        finally:
            terminal.close()


def live_top_opens(zoo, terminal, animal, words):
    terminal.press("/", *zoo.name(animal), "Enter", "Enter")
    terminal.wait(f"the view of {animal} is open", lambda text: "Charts" in text and "reading" not in text and all(word in text for word in words))


def live_top_shows_how_one_ended(zoo):
    with live_top(zoo) as terminal:
        live_top_opens(zoo, terminal, "leaky", ["exit code 137, OOM-killed", "oom"])


TOP = [top_shows_each_as_it_is, live_top_shows_how_one_ended]
