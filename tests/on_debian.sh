#!/usr/bin/env bash
# Run this checkout's last commit on a fresh Debian, with that release's own Python, as root:
#
#     tests/on_debian.sh testing    # make test
#     tests/on_debian.sh testing make demo ARGS="--exit --json"
#
# Needs the package mmdebstrap. The system is unpacked into $ROOTS (default /var/tmp/murmur-debian) and kept for the
# next call; the clone and its environment are new each time.
set -euo pipefail
suite=$1; shift
[ $# -gt 0 ] || set -- make test
root=${ROOTS:-/var/tmp/murmur-debian}/$suite
if [ ! -e "$root/etc/debian_version" ]; then
    mkdir -p "$root"
    # A mirror that lags behind offers a list of `testing` that has expired.
    mmdebstrap --variant=minbase --include=python3,python3-venv,make,git,ca-certificates \
        --aptopt='Acquire::Check-Valid-Until "false"' "$suite" "$root" "${MIRROR:-http://deb.debian.org/debian}"
fi
for file in /etc/hosts /etc/resolv.conf /etc/ssl/certs/ca-certificates.crt; do  # this machine's proxies and mirrors
    [ ! -e "$file" ] || cp -L "$file" "$root$file"
done
rm -rf "$root/root/murmur"
git clone -q "$(git rev-parse --show-toplevel)" "$root/root/murmur"
settings=$(env | grep -iE '^(PIP_|[a-z]+_proxy=)' || true)
mapfile -t settings <<<"$settings"
# In a mount namespace of its own, so that nothing stays mounted.
exec unshare --mount --pid --fork --kill-child bash -euc '
    root=$1; shift
    mount -t proc proc "$root/proc"
    mount --rbind /dev "$root/dev"
    exec chroot "$root" "$@"' - "$root" \
    env -i HOME=/root PATH=/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin LANG=C.UTF-8 "${settings[@]}" \
    bash -c 'cd /root/murmur && "$@"' - "$@"
