"""Makes the package for Debian and Ubuntu."""

import os
import textwrap
from pathlib import Path

from host import architecture, run, write
from payload import COMPLETIONS, DOCUMENTS, NEEDRESTART, Payload, script, set_times
from release import DESCRIPTION, LICENSE, SUMMARY

# Only a program from `--program` can need these.
LIBRARY_PACKAGES = {"libstdc++.so.6": "libstdc++6", "libgcc_s.so.1": "libgcc-s1"}


def make(payload: Payload, scratch: Path, output: Path) -> None:
    """Writes the .deb."""
    root = scratch / "root"
    payload.copy_to_root(root)
    # Debian's zsh has its own directory for completions.
    os.renames(
        root / "usr" / COMPLETIONS["zsh"], root / "usr/share/zsh/vendor-completions/_coracle"
    )
    notice = f"Coracle is licensed under {LICENSE}. See the licence files in this directory.\n"
    write(root / "usr" / DOCUMENTS / "copyright", notice)
    files = sorted(path.relative_to(root) for path in root.rglob("*") if path.is_file())
    kibibytes = sum((root / file).stat().st_size // 1024 + 1 for file in files)

    depends = [f"libc6 (>= {payload.needs.glibc_version()})", "passwd"]
    depends += [LIBRARY_PACKAGES[name] for name in payload.needs.libraries]
    fields = {
        "Package": "coracle",
        "Version": payload.version,
        "Architecture": architecture(),
        "Maintainer": "The Coracle developers",
        "Installed-Size": kibibytes,
        "Depends": ", ".join(depends),
        "Recommends": "ca-certificates",
        "Section": "database",
        "Priority": "optional",
        "Description": f"{SUMMARY}\n {DESCRIPTION}",
    }
    control = root / "DEBIAN"
    write(control / "control", "".join(f"{name}: {value}\n" for name, value in fields.items()))
    write(control / "conffiles", f"/{NEEDRESTART}\n")
    write(control / "md5sums", run("md5sum", *files, cwd=root))
    purge = "rm -f /etc/coracle/coracle.toml\nrmdir /etc/coracle 2>/dev/null || true\n"
    _write_script(control / "postinst", configure=script("after-install"))
    _write_script(control / "prerm", remove=script("before-removal"))
    _write_script(control / "postrm", remove=script("after-removal"), purge=purge)

    set_times(root, payload.time)
    # Debian 10 and 11 cannot read zstd, which is Ubuntu's default.
    options = ["--root-owner-group", "-Zgzip", "-z6"]
    run("dpkg-deb", *options, "--build", root, output, env={"SOURCE_DATE_EPOCH": str(payload.time)})


def _write_script(path: Path, **actions: str) -> None:
    branches = (
        f'if [ "$1" = {action} ]; then\n{textwrap.indent(body, "  ")}fi\n'
        for action, body in actions.items()
    )
    write(path, "#!/bin/sh\nset -e\n" + "".join(branches), 0o755)
