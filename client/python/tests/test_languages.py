"""Checks the tables of docs/languages.md and docs/grpc.md against the sources."""

import re
from pathlib import Path

CHECKOUT = Path(__file__).parents[3]

# The files of each column, and how they declare a call whose name has no underscores or capitals.
LANGUAGES = {
    "Rust": ("client/src/**/*.rs", r"pub (?:async )?fn (\w+)"),
    "Python": ("client/python/coracle_kv/*.py", r"(?m)^ +(?:async )?def ([a-z]\w*)|(\w+): "),
    "Node.js": ("client/node/lib/*.js", r"(?m)^  (?:async )?\*?(\w+)\(|@property .*\[(\w+)\]"),
    "Go": ("client/go/*.go", r"(?m)^func (?:\(\w+ \*?[A-Z]\w*\) )?([A-Z]\w*)"),
}

# The calls of the row that begins with these words. `a|b` stands for either name.
ROWS = {
    "Reads": "get multiget put ifversion increment batch scan",
    "Touch": "touch keepttl replaced|getandput within|incrementwithin|atmost list",
    "Indexes": "createindex index dropindex append expiresat|expiresatms",
    "Transactions": "transact lock campaign",
    "Watches": "watch snapshot",
    "Queues": "queue push done",
    "Subscriptions": "subscribe ack",
    "Cached": "cached|cachedms",
    "Session": "sessionmark takein",
    "Creating": "createkeyspace create",
}


def declared(language):
    files, pattern = LANGUAGES[language]
    source = "\n".join(file.read_text() for file in CHECKOUT.glob(files))
    names = (match[match.lastindex] for match in re.finditer(pattern, source))
    return {name.replace("_", "").lower() for name in names}


def test_the_table_says_what_each_language_has():
    lines = (CHECKOUT / "docs/languages.md").read_text().splitlines()
    table = [[cell.strip() for cell in it.split("|")[1:-1]] for it in lines if it.startswith("| ")]
    (_, *languages), *rows = table
    rows = {re.search(r"\w+", title)[0]: cells for title, *cells in rows if "yes" in cells}
    assert (languages, list(rows)) == (list(LANGUAGES), list(ROWS))
    for column, language in enumerate(languages):
        names = declared(language)
        for row, calls in ROWS.items():
            missing = [call for call in calls.split() if not names & set(call.split("|"))]
            assert rows[row][column] == ("no" if missing else "yes"), (language, row, missing)


def test_the_page_for_plain_grpc_lists_every_reason_with_its_code():
    source = (CHECKOUT / "proto/src/reason.rs").read_text()
    defined = re.findall(r'(?m)^    \w+ = "(\w+)", (\w+),', source)
    reasons = [(name, re.sub(r"\B([A-Z])", r"_\1", code).upper()) for name, code in defined]
    page = (CHECKOUT / "docs/grpc.md").read_text()
    listed = re.findall(r"(?m)^\| `([A-Z_]+)` \| `([A-Z_]+)` \|", page)
    assert reasons and sorted(listed) == sorted(reasons)
