#!/usr/bin/env bash
# Usage: arm64.sh FOLDER. Creates FOLDER/bin/python: Debian's Python for arm64 under qemu-user, with this checkout and
# the wheels for arm64. Needs Debian's mmdebstrap and qemu-user-static, but no binfmt_misc.
set -euo pipefail
command -v mmdebstrap >/dev/null && command -v qemu-aarch64-static >/dev/null ||
  { echo "this suite needs more packages: apt-get install mmdebstrap qemu-user-static" >&2; exit 1; }

mkdir -p "$1/bin"
folder=$(realpath "$1")
# The first release of Debian that has this Python.
suite=forky
version=3.14
root=$folder/$suite
packages=$folder/lib/python$version/site-packages

if [[ ! -d $root ]]; then
  apt-config dump | grep ^Acquire >"$folder/apt.conf"
  rm -rf "$root.new"
  mmdebstrap --quiet --variant=extract --architectures=arm64 --aptopt="$folder/apt.conf" \
    --include="python$version,libstdc++6" "$suite" "$root.new"
  ln -sfT usr/lib "$root.new/lib" # the programs name their loader by this path
  mv "$root.new" "$root"
fi

.venv/bin/uv pip install --quiet --target "$packages" --python-version "$version" --python-platform aarch64-manylinux_2_36 \
  --requirements pyproject.toml --extra server --extra dev
.venv/bin/uv pip install --quiet --target "$packages" --no-deps --editable .

echo "home = $root/usr/bin" >"$folder/pyvenv.cfg"
echo "include-system-site-packages = false" >>"$folder/pyvenv.cfg"
# qemu keeps a record for each mapped page, so LMDB gets maps of 2 GiB. Python reads .pth files in alphabetical order.
echo "import raftq.storage.address_space as space; space.largest_map_bytes = lambda: 2 << 30" >"$packages/small_maps.pth"
# With -0, this script is `sys.executable`, so child processes are emulated too.
cat >"$folder/bin/python" <<END
#!/bin/sh
exec qemu-aarch64-static -cpu neoverse-n1 -L "$root" -0 "$folder/bin/python" "$root/usr/bin/python$version" "\$@"
END
chmod +x "$folder/bin/python"
