"""The files that the .deb, the .rpm and the tarball install below /usr."""

import gzip
import os
import re
import shutil
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import elf
from host import HERE, run, write

COMPLETIONS = {
    "bash": "share/bash-completion/completions/coracle",
    "fish": "share/fish/vendor_completions.d/coracle.fish",
    "zsh": "share/zsh/site-functions/_coracle",
}
UNITS = ("lib/systemd/system/coracle.service", "lib/systemd/system/coracle-standby.service")
DOCUMENTS = "share/doc/coracle"
PROTOS = "share/coracle/proto/coracle/v1"
NEEDRESTART = "etc/needrestart/conf.d/coracle.conf"

# A link or picture in Markdown that names a file.
LINK = re.compile(r"!?\[(?P<text>[^][]+)\]\((?P<path>[\w./-]+)(?P<anchor>#[\w-]+)?\)")


@dataclass(frozen=True)
class Payload:
    """A directory laid out like /usr, and facts about the program in it."""

    directory: Path
    version: str
    revision: str
    time: int
    needs: elf.Needs

    def copy_to(self, prefix: Path) -> None:
        """Copies the files."""
        shutil.copytree(self.directory, prefix)

    def copy_to_root(self, root: Path) -> None:
        """Lays out the files of a system package."""
        self.copy_to(root / "usr")
        write(root / NEEDRESTART, (HERE / "files/needrestart.conf").read_text())


def script(name: str) -> str:
    """Returns a script that the .deb and the .rpm share, without its line for shellcheck."""
    return (HERE / "files" / f"{name}.sh").read_text().partition("\n")[2]


def lay_out(program: Path, tree: Path, prefix: Path, debug: Path | None) -> None:
    """Collects the files from a program and its sources. Moves the line tables to `debug`."""
    installed = prefix / "bin/coracle"
    installed.parent.mkdir(parents=True)
    if debug:
        split(program, installed, debug)
    else:
        add_program(program, installed)

    for unit in UNITS:
        write(prefix / unit, (tree / "deploy" / Path(unit).name).read_text())
    write(prefix / "share/coracle/coracle.toml", (tree / "deploy/coracle.toml").read_text())
    for file in tree.glob("deploy/monitoring/*"):
        write(prefix / "share/coracle/monitoring" / file.name, file.read_text())
    for file in tree.glob("proto/proto/coracle/v1/*.proto"):
        write(prefix / PROTOS / file.name, file.read_text())
    _add_documents(tree, prefix / DOCUMENTS)
    for shell, path in COMPLETIONS.items():
        write(prefix / path, run(installed, "completion", shell))

    manual = prefix / "share/man/man1"
    manual.mkdir(parents=True)
    run(installed, "man", manual)
    for page in list(manual.iterdir()):
        Path(f"{page}.gz").write_bytes(gzip.compress(page.read_bytes(), mtime=0))
        page.unlink()


def _add_documents(tree: Path, directory: Path) -> None:
    """Copies the manual into one directory. A link to any other file becomes that file's name."""
    patterns = ("docs/*.md", "docs/coracle.toml", "CHANGELOG.md", "SECURITY.md", "*LICENSE*")
    files = {file for pattern in patterns for file in tree.glob(pattern)}

    def relink(page: Path, link: re.Match[str]) -> str:
        target = (page.parent / link["path"]).resolve()
        if target in files:
            return f"[{link['text']}]({target.name}{link['anchor'] or ''})"
        return f"{link['text']} (`{target.relative_to(tree)}` in the repository)"

    for file in files:
        write(directory / file.name, LINK.sub(partial(relink, file), file.read_text()))


def split(program: Path, installed: Path, debug: Path) -> None:
    """Copies a program's line tables to `debug`, and the rest to `installed`."""
    run("objcopy", "--only-keep-debug", "--compress-debug-sections=zlib", program, debug)
    debug.chmod(0o644)
    add_program(program, installed, f"--add-gnu-debuglink={debug}")


def add_program(program: Path, installed: Path, *options: str) -> None:
    """Copies a program without its line tables. Symbols stay, so that backtraces name functions."""
    run("objcopy", "--strip-debug", *options, program, installed)
    installed.chmod(0o755)


def set_times(root: Path, time: int) -> None:
    """Dates all files alike, so that the same input gives the same package."""
    for path in (root, *root.rglob("*")):
        os.utime(path, (time, time), follow_symlinks=False)
