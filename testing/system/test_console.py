"""Uses the console in Chromium like an operator, against real servers."""

import json
import re
import time
import urllib.request

import pytest

from cluster import ADMIN, ROOT, SERVERS, TOOLS, Connection, print_header, print_row, progress, run, run_client, wait_for

pytestmark = pytest.mark.tools("browser")

FLAGS = ["--cluster-name", "orders", "--request-timeout", "1m", "--election-ticks", 40]
PASSWORD = "sesame"
MARKUP = "<img src=x onerror=document.title=1>"
ELEMENTS = 600
FILL = f"""
  for n = 1, {ELEMENTS} do
    redis.call('RPUSH', 'shop:jobs', 'element-' .. n)
    redis.call('SADD', 'shop:tags', 'element-' .. n)
    redis.call('HSET', 'shop:prices', 'element-' .. n, n)
    redis.call('ZADD', 'shop:ranking', n / 4, 'element-' .. n)
    redis.call('XADD', 'shop:orders', n .. '-0', 'item', 'element-' .. n, 'state', 'paid')
    redis.call('APPEND', 'shop:notes', 'element-' .. n .. ' ')
    redis.call('SET', 'session:' .. n, 'x', 'EX', 7200)
  end
  redis.call('SET', 'shop:' .. ARGV[1], ARGV[1] .. '\\0\\255', 'EX', 86400)
  redis.call('XGROUP', 'CREATE', 'shop:orders', 'billing', '0')"""


@pytest.fixture(autouse=True)
def console(request, new_cluster, teardown):
    """Provides the cluster and the page as globals, because every step uses them."""
    global cluster, page
    cluster, page = new_cluster(password=PASSWORD), request.getfixturevalue("page")
    cluster.environment["PONTOON_SECRET"] = "0123456789abcdef"
    page.set_viewport_size({"width": 1280, "height": 900})
    teardown.push(lambda error, *_: progress(page.locator("body").inner_text()[:3000]) if error else None)


def see(text):
    page.get_by_text(text).first.wait_for()


def press(role, name):
    page.get_by_role(role, name=name, exact=True).press("Enter")


def settle():
    page.locator("[aria-busy=true]").first.wait_for(state="detached")


def open_console(server):
    address = f"http://{cluster.address(server, ADMIN)}/"
    wait_for(f"server {server}", lambda: urllib.request.urlopen(f"{address}readyz"))
    page.goto(address)


def log_in(user="default", password=PASSWORD):
    page.get_by_label("User", exact=True).fill(user)
    page.get_by_label("Password").fill(password)
    page.keyboard.press("Enter")


def open_key(key):
    press("link", key)
    page.get_by_role("heading", name=key, exact=True).wait_for()
    settle()


def go_to(fragment):
    page.goto(f"{page.url.split('#')[0]}#{fragment}")


def show_key(key):
    """Opens a key by its address, and returns its contents."""
    go_to(f"keys?key={key}")
    page.get_by_role("heading", name=key, exact=True).wait_for()
    settle()
    return page.get_by_label("Contents")


def search(prefix):
    press("link", "Keys")
    page.get_by_role("group", name="Overview of the keys").wait_for()
    page.get_by_label("Prefix", exact=True).fill(prefix)
    page.keyboard.press("Enter")
    settle()


def rows_of(table):
    return table.locator("tbody tr").evaluate_all("rows => rows.map(row => [...row.cells].map(cell => cell.textContent))")


def inspect(name):
    """Checks a page with axe, and checks that it fits a phone."""
    page.evaluate((TOOLS / "browser/node_modules/axe-core/axe.js").read_text())
    for scheme, width in ("dark", 360), ("light", 1280):
        page.emulate_media(color_scheme=scheme)
        page.set_viewport_size({"width": width, "height": 900})
        wait_for(f"{name} to fit into {width} px", lambda: page.evaluate("document.documentElement.scrollWidth <= innerWidth"))
        violations = page.evaluate("axe.run({ resultTypes: ['violations'] }).then(results => results.violations)")
        assert not violations, (name, scheme, width, [f"{one['id']}: {one['nodes'][0]['html']}" for one in violations])


def logs_in():
    cluster.start_initial_member(1, *FLAGS)
    cluster.start_initial_member(2, *FLAGS)
    cluster.start_initial_member(3, *FLAGS, "--fault-fsync-delay-ms", 60)
    open_console(1)
    log_in(password="wrong")
    see("Wrong username or password")
    log_in(password="wrong again")
    see("(Attempt 2)")
    inspect("login")
    log_in()
    see("Healthy:")
    assert page.locator(".brand").inner_text().split() == ["Pontoon", "orders"]
    page.get_by_role("group", name="Round trips").get_by_text(re.compile("[mµ]s$")).first.wait_for()
    see("No proxy is connected")


def shows_import():
    cluster.call(1, "IMPORT", "BEGIN", 0, "first", "old:6379")
    press("link", "Cluster")
    see(f"pontoon backup pontoon.backup --servers {cluster.address(1)}")
    press("link", "Overview")
    see("Requests per second")
    see("An import of old:6379 is in progress")
    cluster.call(1, "IMPORT", "ABORT", 1)


def finds_slow_disk():
    load = cluster.start_load("--servers", cluster.address(1), "--clients", 2, "--rate", 50)
    see("Server 3 has a slow disk")
    press("link", "Slow")
    page.get_by_role("heading", name="Doctor").wait_for()
    see("Server 3 has a slow disk")
    # Stop the load, which would push the next requests out of the slow log.
    load.kill()
    cluster.call(1, "EVAL", FILL, 0, MARKUP)
    cluster.call(2, "DEBUG", "SLEEP", "0.1")
    see("execution on server 2")
    page.get_by_role("group", name="Slowest requests").get_by_text("user default · database 0").first.wait_for()
    page.get_by_role("group", name="Load by user").get_by_text("default").wait_for()
    assert [row[0] for row in rows_of(page.get_by_role("group", name="Load by database"))] == ["0"]


def read_contents():
    """Returns the text of each page of the open key. There must be several."""
    button, texts = page.get_by_role("button", name="Next", disabled=False), []
    while True:
        settle()
        texts.append(page.get_by_label("Contents").inner_text())
        if len(texts) > 1 and not button.count():
            return texts
        button.press("Enter")


def pages_through_keys():
    cluster.call(1, "XREADGROUP", "GROUP", "billing", "ada", "COUNT", 3, "STREAMS", "shop:orders", ">")
    search("session:")
    while (more := page.get_by_role("button", name="More keys")).count():
        more.press("Enter")
        settle()
    see(f"{ELEMENTS} keys")

    search("shop:")
    open_key(f"shop:{MARKUP}")
    assert page.locator("pre").text_content() == rf"{MARKUP}\x00\xff"
    assert page.locator("main img").count() == 0

    for key in "notes", "jobs", "tags", "prices", "ranking", "orders":
        open_key(f"shop:{key}")
        elements = re.findall(r"element-\d+", ("" if key == "notes" else "\n").join(read_contents()))
        assert len(elements) == len(set(elements)) == ELEMENTS, (key, len(elements), len(set(elements)))
    press("button", "Previous")
    see("Page 5")
    see("billing / ada")
    assert rows_of(page.locator(".groups > table")) == [["billing", "1", "3", f"{ELEMENTS - 3}"]]
    inspect("stream")


def shows_databases():
    cluster.call(1, "CONFIG", "SET", "db1-bytes-max", "1mb")
    cluster.call(1, "EVAL", "redis.call('SELECT', 1) redis.call('SET', 'page', string.rep('x', 2^20))", 0)
    press("link", "Cluster")
    see("1.0 MiB (full)")
    cluster.call(1, "FT.CREATE", "by_color", "PREFIX", 1, "item:", "SCHEMA", "color", "TAG")
    see("by_color")
    see("db1-bytes-max")


def is_accessible():
    texts = {"Keys": "Scanned all keys", "Overview": "Requests per second", "Slow": "Commands that take", "Cluster": "key-bytes-max"}
    for name, text in texts.items():
        press("link", name)
        see(text)
        inspect(name.lower())


def refuses_key():
    cluster.call(1, "ACL", "SETUSER", "ada", "on", ">lovelace", "+@all", "~shop:*")
    press("button", "Log out")
    log_in("ada", "lovelace")
    press("link", "Slow")
    see("To see arguments, you need permission")
    search("session:")
    see("No matching keys")
    search("shop:")
    cluster.call(1, "ACL", "SETUSER", "ada", "resetkeys")
    go_to("keys?key=shop:prices")
    see("permission to read this key")
    assert page.get_by_text("element-").count() == 0


def shows_new_server():
    cluster.join(4)
    press("link", "Cluster")
    page.get_by_role("link", name=cluster.address(4, ADMIN)).wait_for()
    press("link", "Overview")
    see("server 4 joined")


def shows_failover():
    old = cluster.leader()
    own = 1 if old == 2 else 2
    page.context.clear_cookies()
    open_console(own)
    log_in()
    page.locator(".role.leader").wait_for()
    page.locator(".role", has_text="follower").first.wait_for()
    overviews, killed_at = [], time.monotonic()
    page.on("requestfinished", lambda request: "/api/overview" in request.url and overviews.append((request, time.monotonic())))
    cluster.stop(old)
    see(f"Server {old} is unreachable")
    see(re.compile("Degraded: no answer"))
    page.locator("line.mark").first.wait_for(state="attached")
    # The new leader mustn't take a server that it hasn't heard from yet for one with an empty log.
    lags = [(member["lag_ms"] or 0) / 1000 - (at - killed_at) for request, at in [*overviews] for member in request.response().json()["members"]]
    assert max(lags) < 10, lags

    cluster.stop(own)
    see("These metrics are")
    assert page.get_by_role("link", name="server 4").get_attribute("href") == f"http://{cluster.address(4, ADMIN)}/"
    assert page.get_by_role("link", name=f"server {old}").count() == 0
    assert page.locator(".stale .servers tbody tr").count() == 4

    [survivor] = set(SERVERS) - {old, own}
    page.goto(f"http://{cluster.address(survivor, ADMIN)}/")
    log_in()
    first_problem = page.locator(".problems li").first
    first_problem.get_by_text("start the servers that are down").wait_for()
    with page.expect_popup() as popup:
        first_problem.get_by_role("link").first.press("Enter")
    assert "There's no leader" in popup.value.locator("pre").text_content()
    # Without a quorum, the survivors might never reach the same log index for the final comparison.
    for server in old, own:
        cluster.start_initial_member(server, *FLAGS)


def run_steps(*steps):
    errors = []
    page.on("pageerror", lambda error: errors.append(error.message))
    page.on("console", lambda message: errors.append(message.text) if message.type == "error" else None)
    for step in steps:
        progress(step.__name__)
        step()
        # Refused and failed requests are part of the test. Other errors aren't, such as a breach of the content security policy.
        assert all(error.startswith("Failed to load") for error in errors), errors


# With the data in memory, the only slow disk is the injected one.
@pytest.mark.in_memory
def test_console():
    run_steps(logs_in, shows_import, finds_slow_disk, pages_through_keys, shows_databases, is_accessible, refuses_key, shows_new_server, shows_failover)


def prefixes():
    """Returns the key count of each row of the prefix tree, as displayed."""
    return {row[0]: row[1] for row in rows_of(page.get_by_role("group", name="Prefixes"))}


def longest():
    return rows_of(page.locator(".halves section").last)


def estimates_from_sample():
    def lower_limit(route):
        response = route.fetch()
        route.fulfill(response=response, body=response.text().replace("SMALL_KEYS_MAX = 250_000", "SMALL_KEYS_MAX = 0"))

    # Otherwise only a much larger database would be sampled.
    page.route("**/summary.js", lower_limit)
    open_console(1)
    for first in range(0, 60_000, 5_000):
        cluster.call(1, "MSET", *(word for n in range(first, first + 5_000) for word in (f"user:{n}:name", "x")))
    # The sample reaches the slot of the first tag, but not that of the second.
    for tag, jobs in ("{06S}", 1_000), ("{a}", 5_000):
        cluster.call(1, "MSET", *(word for n in range(jobs) for word in (f"queue:{tag}:{n}", "x")))
        cluster.call(1, "RPUSH", f"queue:{tag}:wait", *range(jobs))
    cluster.call(1, "XADD", f"{MARKUP}:log", "*", "body", '{"id":1}')
    log_in()
    press("link", "Keys")
    see("Sampled")
    assert page.locator(".brand").inner_text().split() == ["Pontoon"]
    shown = prefixes()
    assert 54_000 < int(shown["user:"].removeprefix("≈ ").replace(",", "")) < 66_000 and shown["user:"][0] == "≈", shown
    assert shown["queue:{06S}:hash tag"] == "≥ 1,001", shown
    see("The database has 66,003 keys, so the sample misses about")
    see(re.compile(r"This ranking may be wrong. The scan hasn't seen [\d.]+ MiB of the database's [\d.]+ MiB"))
    see("longer ones may be missing")
    seen = re.search(r"Sampled ([\d,]+) of 66,003 keys", page.locator(".summary").inner_text())[1]
    assert float(page.get_by_label("Scanned").get_attribute("value")) == int(seen.replace(",", "")) / 66_003
    inspect("sample")

    page.get_by_label("Type").select_option("hash")
    see("No matching keys in the sample")
    page.get_by_label("Type").select_option("")
    see("of 66,003 keys")
    settle()


def scans_all_keys():
    held = []
    page.route(re.compile("/api/(keys|summary)$"), lambda route: held.append(route))
    press("button", "Scan all keys")
    see("Scanning")
    press("button", "Stop")
    see("Sampled")
    press("button", "More keys")
    see("Searching")
    # The console's next poll follows any request that these clicks have sent.
    page.wait_for_event("requestfinished", lambda request: "/api/overview" in request.url)
    assert [route.request.url.split("/")[-1] for route in held] == ["summary"], "the search waits for its turn"
    page.route("**/api/*", lambda route: route.continue_())
    held[0].abort()

    # The first three failures stop the scan, and it rides out the fourth.
    page.route("**/api/summary", lambda route: route.abort(), times=4)
    press("button", "Scan all keys")
    see("This server is not responding")
    press("button", "Scan all keys")
    see("Scanned all keys")
    shown = prefixes()
    # So many prefixes follow `user:` that the tree has to forget some, which mustn't change these figures.
    assert [shown[name] for name in ("user:", "queue:", "{a}:", "{06S}:")] == ["60,000", "6,002", "5,001", "1,001"], shown
    assert longest() == [["queue:{a}:wait", "list", "5,000"], ["queue:{06S}:wait", "list", "1,000"], [f"{MARKUP}:log", "stream", "1"]]
    assert page.locator("main img").count() == 0
    inspect("full scan")
    press("button", "Prefixes under queue:")
    assert "{a}:" not in prefixes()


def qualifies_figures():
    """Feeds the tree with replies that would take much more data to provoke."""
    huge, kept, forgotten = page.evaluate("""async () => {
      const { Summary } = await import("./prefixes.js");
      const summary = new Summary();
      const prefix = (name, small, huge = 0) => ({ segments: [name], tally: {
        keys: small + huge, bytes: small + 9000 * huge, tagged_keys: 0, tagged_bytes: 0, class_keys: [small, huge], class_bytes: [small, 9000 * huge] } });
      const add = (covered, prefixes) => summary.add({ prefixes, covered, longest: [], unmeasured: 0 });
      const figures = name => summary.figures(summary.root.children.get(name));
      add(0.5, [prefix("kept:", 100, 2), ...Array.from({ length: 60000 }, (_, n) => prefix(`${n}:`, 1))]);
      const huge = figures("kept:");
      add(1, [prefix("kept:", 98), prefix("0:", 500)]);
      return [huge, figures("kept:"), figures("0:")];
    }""")
    assert huge == {"precision": "estimate", "keys": 202, "bytes": 18200}, "a few huge keys aren't extrapolated"
    assert kept == {"precision": "exact", "keys": 200, "bytes": 18198}
    assert forgotten == {"precision": "minimum", "keys": 500, "bytes": 500}


def follows_addresses():
    open_key("queue:{a}:wait")
    page.go_back()
    see("Scanned all keys")
    press("link", "user:")
    page.get_by_role("group", name="Overview of the keys").wait_for(state="detached")
    assert page.get_by_label("Prefix").input_value() == "user:"

    page.get_by_label("Prefix").fill("queue:{a}:")
    page.get_by_label("Type").select_option("list")
    settle()
    assert [row[0] for row in rows_of(page.get_by_role("region", name="Keys"))] == ["queue:{a}:wait"]

    cluster.call(1, "EVAL", r"redis.call('SELECT', 3) redis.call('SET', 'a&b=c #+%41\255', 'found')", 0)
    page.get_by_label("Prefix").fill("")
    page.get_by_label("Type").select_option("")
    page.get_by_label("Database").select_option("3")
    open_key(r"a&b=c #+%41\xff")
    page.context.clear_cookies()
    page.reload()
    log_in()
    assert page.get_by_label("Contents").inner_text() == "found"


def formats_json():
    def shown(value):
        key = f"json:{hash(value)}"
        cluster.call(1, "SET", key, value)
        return show_key(key).text_content()

    for unchanged in "{broken", "[1,]", "12.50", "[" * 40 + "]" * 40:
        assert shown(unchanged) == unchanged
    assert shown('["\u202e"]') == r'["\xe2\x80\xae"]'
    value = r'{"id":9007199254740993,"2":[1.10,-0,1E400],"2":{},"text":"\u00e9\/\n\\\", [<b>"}'
    assert shown(f"\t{value}\r\n").splitlines() == [
        "{",
        '  "id": 9007199254740993,',
        '  "2": [',
        "    1.10,",
        "    -0,",
        "    1E400",
        "  ],",
        '  "2": {},',
        r'  "text": "\u00e9\/\n\\\", [<b>"',
        "}",
    ]
    inspect("json")
    page.get_by_label("Format JSON").uncheck()
    for stored in "[1, 2]", r'{"a":"x\"y\\"}':
        assert shown(stored) == stored

    cluster.call(1, "JSON.SET", "document", "$", r'{"a\\b":"x\\y\n","c":["x\\y\n"]}')
    assert rows_of(show_key("document")) == [[r'$["a\\b"]', r'"x\\y\n"'], ['$["c"]', r'["x\\y\n"]']]


def links_to_manual():
    cluster.call(1, "CONFIG", "SET", "key-bytes-max", 1024)
    for _ in range(3):
        with pytest.raises(ConnectionError, match="key-bytes-max"):
            cluster.call(1, "SET", "k" * 2000, "x")
    press("link", "Slow")
    with page.expect_popup() as popup:
        press("link", "docs/operations/backlogs.md")
    assert popup.value.locator("pre").text_content() == (ROOT / "docs/operations/backlogs.md").read_text()


def test_keys_page():
    cluster.start(1, "--request-timeout", "1m")
    run_steps(estimates_from_sample, scans_all_keys, qualifies_figures, follows_addresses, formats_json, links_to_manual)


def scans_small_database():
    open_console(1)
    for first in range(0, 30_000, 5_000):
        cluster.call(1, "MSET", *(word for n in range(first, first + 5_000) for word in (f"cache:{n}", "x")))
    # A sample ends before it reaches the slot of this tag.
    for _ in range(4):
        cluster.call(1, "RPUSH", "jobs:{a}", *["x" * 4_000] * 250)
    cluster.call(1, "ZADD", "jobs:delayed", *(word for n in range(1_001) for word in (n, n)))
    log_in()
    press("link", "Keys")
    see("Scanned all keys")
    assert [*prefixes()][0] == "jobs:"
    assert longest() == [["jobs:delayed", "zset", "1,001"], ["jobs:{a}", "list", "1,000"]]
    assert page.get_by_text("may be wrong").count() == 0


def retries_requests():
    def fails_once(path, button):
        page.route(f"**/api/{path}", lambda route: route.abort(), times=1)
        press("button", button)
        see("This server is not responding")

    search("cache:")
    found = len(rows_of(page.get_by_role("region", name="Keys")))
    fails_once("keys", "More keys")
    press("button", "Try again")
    wait_for("more keys", lambda: len(rows_of(page.get_by_role("region", name="Keys"))) > found)

    go_to("keys?prefix=jobs:&key=jobs:delayed")
    contents = page.get_by_label("Contents")
    contents.evaluate("element => element.scrollTop = 1000")
    fails_once("key", "Next")
    assert rows_of(contents)[0][0] == "0"
    press("button", "Try again")
    see("Page 2")
    assert rows_of(contents)[0][0] == "100" and contents.evaluate("element => element.scrollTop") == 0
    cluster.call(1, "FLUSHALL")


def shows_values_exactly():
    cluster.call(1, "SADD", "spaces", "admin", "admin ", " admin", "ad  min", "ad min")
    cells = show_key("spaces").locator("td")
    marks = cells.evaluate_all("cells => cells.map(cell => [cell.textContent, Math.round(cell.querySelector('.space')?.getBoundingClientRect().width / 8 || 0)])")
    assert dict(marks) == {"admin": 0, "admin ": 1, " admin": 1, "ad  min": 2, "ad min": 0}
    inspect("spaces")

    cluster.call(1, "ZADD", "scores", "1e300", "far")
    assert rows_of(show_key("scores")) == [["0", "far", "1e+300"]]

    items = [{"id": n, "name": f"element-{n}", "note": "x" * 400} for n in range(250)]
    cluster.call(1, "JSON.SET", "catalog", "$", json.dumps({"version": 1, "items": items}))
    show_key("catalog")
    assert re.findall(r"element-\d+", "".join(read_contents())) == [item["name"] for item in items]

    cluster.call(1, "EVAL", "for n = 1, 21 do redis.call('XADD', 'events', '*', 'n', n) end", 0)
    cluster.call(1, "XGROUP", "CREATE", "events", "mail", 0)
    cluster.call(1, "XREADGROUP", "GROUP", "mail", "ada", "STREAMS", "events", ">")
    show_key("events")
    see("Showing the oldest 20 pending entries")


def reads_key_again():
    cluster.call(1, "SET", "mood", "gloomy")
    go_to("keys?prefix=mood")
    open_key("mood")
    see("gloomy")
    cluster.call(1, "SET", "mood", "cheerful")
    press("link", "mood")
    see("cheerful")


def shows_slow_script():
    cluster.call(1, "ACL", "SETUSER", MARKUP.replace(" ", "/"), "on", ">secret", "~*", "+@all")
    cluster.call(1, "CONFIG", "SET", "slowlog-log-slower-than", 1000)
    client = Connection(cluster.port + 1)
    client.call("AUTH", MARKUP.replace(" ", "/"), "secret")
    client.call("SELECT", 2)
    client.call("EVAL", f"--[[ {'A long comment. ' * 20}]] for _ = 1, 500000 do end", 1, "report:7")
    press("link", "Slow")
    row = page.get_by_role("group", name="Slow requests").locator("tr", has_text="report:7")
    row.get_by_text(f"user {MARKUP.replace(' ', '/')} · database 2").wait_for()
    assert row.locator(".request").evaluate("element => element.scrollHeight <= element.clientHeight"), "the keys are clipped"
    page.get_by_role("group", name="Load by user").get_by_text("<img").wait_for()
    assert page.locator("main img").count() == 0
    inspect("slow script")


def keeps_focused_command():
    problems = ["second"]

    def plant_problems(route):
        response = route.fetch()
        planted = [{"cause": name, "sentence": f"The {name} problem.", "command": name, "is_past": False} for name in problems]
        route.fulfill(response=response, json={**response.json(), "problems": planted})

    page.route("**/api/overview*", plant_problems)
    page.get_by_role("button", name="Copy second").focus()
    for problems[:] in ["first", "second"], ["second", "first", "third"], ["fourth", "second"]:
        page.wait_for_function("text => [...document.querySelectorAll('.problems code')].map(code => code.textContent).join() === text", arg=",".join(problems))
        assert page.evaluate("document.activeElement.ariaLabel") == "Copy second"
    page.unroute_all(behavior="wait")


def follows_permissions():
    cluster.call(1, "ACL", "SETUSER", "ada", "on", ">lovelace", "+@read", "+select", "~*", "db=3")
    cluster.call(1, "EVAL", "redis.call('SELECT', 3) redis.call('MSET', 'own:1', 1, 'own:2', 2, 'other:1', 1, 'other:2', 2)", 0)
    press("button", "Log out")
    log_in("ada", "lovelace")
    press("link", "Keys")
    see("Scanned all keys")
    assert prefixes() == {"own:": "2", "other:": "2"} and page.get_by_text("NOPERM").count() == 0
    cluster.call(1, "ACL", "SETUSER", "ada", "resetkeys", "~own:*")
    page.get_by_text("other:").first.wait_for(state="detached")
    see("Scanned all keys")
    assert prefixes() == {"own:": "2"}

    cluster.call(1, "ACL", "SETUSER", "ada", "off")
    see("its user was disabled")
    cluster.call(1, "ACL", "SETUSER", "ada", "on")
    log_in("ada", "lovelace")
    page.set_viewport_size({"width": 360, "height": 900})
    page.locator("header").get_by_text("ada").wait_for()
    page.set_viewport_size({"width": 1280, "height": 900})


def follows_other_tab():
    # Tabs share their cookies with this client.
    page.request.post(f"http://{cluster.address(1, ADMIN)}/api/login", data={"user": "default", "password": PASSWORD})
    page.locator("header").get_by_text("default on server 1").wait_for()


def finishes_logout():
    page.context.set_offline(True)
    press("button", "Log out")
    see("You're still logged in")
    assert page.locator("table").count() == 0
    page.context.set_offline(False)
    page.get_by_role("heading", name="Log in").wait_for()
    assert page.request.get(f"http://{cluster.address(1, ADMIN)}/api/session").status == 401


def test_page_stays_truthful():
    cluster.start(1, "--request-timeout", "1m")
    run_steps(
        scans_small_database, retries_requests, shows_values_exactly, reads_key_again, shows_slow_script,
        keeps_focused_command, follows_permissions, follows_other_tab, finishes_logout,
    )


def test_shards():
    cluster.start(1, "--request-timeout", "1m")
    open_console(1)
    cluster.call(1, "ACL", "SETUSER", "ada", "on", ">lovelace", "+@read", "~jobs:*")
    cluster.split([2])
    log_in("ada", "lovelace")
    press("link", "Keys")
    see("These are only the keys of shard 0")
    see("Scanned all keys of this shard")
    press("button", "Log out")
    log_in()
    press("link", "Cluster")
    see("Pinned databases")
    see("key-bytes-max")
    inspect("shards")


def store_application_keys(leader, keys):
    """Stores jobs, sessions and a cache. Returns the key count per row of the prefix tree, and the queue lengths."""
    queues = {"mail": keys * 22 // 100, "{video}": keys * 5 // 100, "reports": keys * 3 // 100}
    for name, jobs in queues.items():
        run_client("node-clients", "bullmq_fill.js", cluster.port + leader, PASSWORD, name, jobs)
    script = """for n = ARGV[1], ARGV[1] + 999 do
      if n % 7 < 3 then redis.call('SET', 'session:' .. redis.sha1hex(n), cjson.encode({user = n}), 'EX', 86400)
      elseif n % 7 < 6 then redis.call('SET', 'cache:page:' .. n, string.rep(redis.sha1hex(n), 8), 'EX', 86400)
      else redis.call('HSET', 'cache:user:' .. n, 'name', 'user' .. n, 'plan', 'free') end
    end"""
    tenth = keys // 10
    for first in range(0, 7 * tenth, 1000):
        cluster.call(leader, "EVAL", script, 0, first)
    # Besides its jobs, a queue has the keys `events`, `id`, `marker`, `meta` and `wait`.
    counts = {f"{name}:": jobs + 5 for name, jobs in queues.items()}
    return {"bull:": sum(counts.values()), **counts, "session:": 3 * tenth, "cache:": 4 * tenth, "page:": 3 * tenth, "user:": tenth}, queues


def measure_other_client(leader):
    bench = [cluster.binary, "bench", "--json", "--servers", cluster.address(leader), "--keys", 1000, "--load", "--inflight", 1, "--seconds", 8]
    print_header("command", "scan on the leader", "requests/s", "p50 ms", "p99 ms", "max ms", "errors")
    for command, operation in ("GET", "get"), ("SET", "put"):
        for is_scanning in False, True:
            # Repeat the page's requests, so that the scan lasts as long as the measurement.
            page.evaluate("""async isScanning => {
              const { apiInTurn } = await import("./view.js");
              window.isScanning = isScanning;
              window.scan = (async () => {
                for (let cursor = null; window.isScanning;) cursor = (await apiInTurn("summary", { database: 0, cursor })).next;
              })();
            }""", is_scanning)
            report = json.loads(run(*bench, "--op", operation, env=cluster.environment))
            page.evaluate("() => { window.isScanning = false; return window.scan; }")
            latencies = (f"{report['latency_us'][name] / 1000:.2f}" for name in ("p50", "p99", "max"))
            print_row(command, "yes" if is_scanning else "no", f"{report['operations_per_second']:,.0f}", *latencies, sum(report["errors"].values()))


@pytest.mark.nightly
@pytest.mark.tools("node-clients")
def test_million_keys():
    """Checks the overview's figures, and prints how long they take and how a scan affects another client."""
    keys = 1_000_000
    for server in SERVERS:
        cluster.start_initial_member(server, *FLAGS)
    cluster.run("wait")
    leader = cluster.leader()
    counts, queues = store_application_keys(leader, keys)
    open_console(leader)
    log_in()
    see("Requests per second")

    def press_and_time(role, name, milestones):
        began = time.monotonic()
        press(role, name)
        for milestone, selector in milestones.items():
            # Playwright's own waits poll only twice per second.
            wait_for(milestone, page.locator(selector).count, 600)
            print_row(milestone, f"{time.monotonic() - began:.1f}")
        return prefixes()

    print_header("time until", "seconds")
    sampled = press_and_time("link", "Keys", {"the first figures": ".halves tbody tr", "the whole sample": ".summary[aria-busy=false]"})
    # The sample undercounts `bull:`, because one of the queues under it has a hash tag.
    for name in (name for name, count in counts.items() if count >= keys / 10 and name != "bull:"):
        assert int(sampled[name].removeprefix("≈ ").replace(",", "")) == pytest.approx(counts[name], rel=0.1), (name, sampled)
    inspect("sample")
    scanned = press_and_time("button", "Scan all keys", {"the end of a full scan": ".summary :text('Scanned all keys')"})
    assert scanned == {name: f"{count:,}" for name, count in counts.items()}
    assert [row for row in longest() if row[1] == "list"] == [[f"bull:{name}:wait", "list", f"{jobs:,}"] for name, jobs in queues.items()]
    inspect("full scan")
    measure_other_client(leader)


@pytest.mark.manual
def test_picture():
    """Regenerates docs/console.png. Use an optimized build."""
    for server in SERVERS:
        cluster.start_initial_member(server, "--cluster-name", "orders")
    old = cluster.leader()
    others = [server for server in SERVERS if server != old]
    page.set_viewport_size({"width": 1120, "height": 640})
    open_console(others[0])
    log_in()
    flags = ["--servers", ",".join(map(cluster.address, others)), "--keys", 1000]
    cluster.start_load(*flags, "--op", "get", "--rate", 12000)
    cluster.start_load(*flags, "--rate", 4000)
    time.sleep(48)
    cluster.stop(old)
    time.sleep(18)
    page.screenshot(path=ROOT / "docs/console.png", full_page=True)
