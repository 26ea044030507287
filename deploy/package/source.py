"""Copies of the sources at fixed paths in the cache.

A copy has no `.cargo/rocksdb.toml`, does not change during a build, and lets every checkout reuse
the same build output.
"""

import filecmp
import shutil
import tempfile
import tomllib
from pathlib import Path

from host import CACHE, CHECKOUT, Failure, run


def git(*arguments: str | Path) -> str:
    """Runs git in the checkout, which may belong to the user who called sudo."""
    return run("git", "-c", f"safe.directory={CHECKOUT}", *arguments, cwd=CHECKOUT).strip()


def revision() -> str:
    """Names the checkout's commit, with `-dirty` if files differ from it."""
    return git("rev-parse", "--short", "HEAD") + ("-dirty" if git("status", "--porcelain") else "")


def commit_time() -> int:
    """Returns the time of the checkout's commit, which dates all packed files."""
    return int(git("log", "-1", "--format=%ct"))


def version(tree: Path) -> str:
    """Returns the version of the workspace in a directory."""
    manifest = tomllib.loads((tree / "Cargo.toml").read_text())
    return str(manifest["workspace"]["package"]["version"])


def of_checkout() -> Path:
    """Updates the copy of the checkout. Equal files keep their times, so cargo skips them."""
    tree = CACHE / "source" / "checkout"
    listed = git("ls-files", "-z", "--cached", "--others", "--exclude-standard").split("\0")
    names = {Path(name) for name in listed if (CHECKOUT / name).is_file()}
    for old in list(tree.rglob("*")):
        if old.is_file() and old.relative_to(tree) not in names:
            old.unlink()
    for name in names:
        original, copy = CHECKOUT / name, tree / name
        if not (copy.exists() and filecmp.cmp(original, copy, shallow=False)):
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(original, copy)
        shutil.copymode(original, copy)
    return tree


def of_commit(commit: str) -> Path:
    """Returns a copy of a commit's files."""
    tree = CACHE / "source" / commit
    if tree.exists():
        return tree
    tree.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=tree.parent) as scratch:
        archive, files = Path(scratch, "files.tar"), Path(scratch, "files")
        try:
            git("archive", "--output", archive, commit)
        except Failure as error:
            raise Failure(f"{error}\nIn a shallow clone, run `git fetch --unshallow`.") from error
        files.mkdir()
        run("tar", "--touch", "--no-same-owner", "-xf", archive, "-C", files)
        files.rename(tree)
    return tree
