#!/usr/bin/env bash
# Builds the release artifacts in dist/ (or DIST): an archive for each system, Debian packages,
# and SHA256SUMS. The same commit and the same Go give the same bytes.
# usage: make dist [TARGETS="OS/ARCH ..."]     (default: all)
# Requires Go, git, GNU tar and dpkg-deb.
set -euo pipefail
cd "$(dirname "$0")/.."

version=${VERSION#v}
[[ $version =~ ^[0-9]+\. ]] || version=0.0.0+$version # a package's version begins with a number
targets=("$@")
[ $# -gt 0 ] || targets=(linux/amd64 linux/arm64 darwin/amd64 darwin/arm64 windows/amd64)

SOURCE_DATE_EPOCH=$(git log -1 --format=%ct)
export SOURCE_DATE_EPOCH CGO_ENABLED=0 TZ=UTC
umask 022
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT
dist=$stage/dist
mkdir -p "$dist" "${DIST:-dist}"

# The licenses of all modules that the binaries contain.
licences() {
	go list -deps -f '{{with .Module}}{{if not .Main}}{{.Path}} {{.Version}} {{.Dir}}{{end}}{{end}}' ./cmd/kvd ./cmd/kvctl |
		LC_ALL=C sort -u | while read -r module release dir; do
		printf '\n=== %s %s\n\n' "$module" "$release"
		cat "$dir"/LICEN[SC]E* "$dir"/COPYING* "$dir"/NOTICE* 2>/dev/null || true
	done
}

pack() { # NAME: the directory of that name in $stage
	tar -C "$stage" --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner --format=gnu -c "$1" |
		gzip -9n >"$dist/$1.tar.gz"
}

debian() { # ARCH DIR: a package of the binaries in DIR
	local root=$stage/debian-$1 size
	install -D -m 755 -t "$root/usr/bin" "$2/kvd" "$2/kvctl"
	install -D -m 644 -t "$root/usr/lib/systemd/system" deploy/systemd/*.{service,timer}
	install -D -m 644 -t "$root/etc/kvd" deploy/systemd/kvd.yaml
	install -m 600 -t "$root/etc/kvd" deploy/systemd/{backup,mirror}.env # systemd reads them as root
	install -D -m 644 -t "$root/usr/share/kvd/prometheus" deploy/prometheus/*
	install -D -m 644 -t "$root/usr/share/kvd/grafana" deploy/grafana/*
	install -D -m 644 -t "$root/usr/share/kvd/haproxy" deploy/haproxy/*
	install -D -m 644 -t "$root/usr/share/doc/kvd" deploy/debian/copyright "$2/THIRD-PARTY-LICENSES"
	cp -r "$stage/manual/." "$root/usr/share/doc/kvd"
	install -D -m 644 -t "$root/usr/share/man/man1" "$2"/man/man1/*
	gzip -9n "$root"/usr/share/man/man1/*
	install -D -m 644 -t "$root/usr/share/bash-completion/completions" "$2"/completions/bash/*
	install -D -m 644 -t "$root/usr/share/zsh/vendor-completions" "$2"/completions/zsh/*
	install -D -m 644 -t "$root/usr/share/fish/vendor_completions.d" "$2"/completions/fish/*
	install -D -m 755 -t "$root/DEBIAN" deploy/debian/{postinst,prerm,postrm}
	printf '/etc/kvd/%s\n' kvd.yaml backup.env mirror.env >"$root/DEBIAN/conffiles"
	size=$(find "$root" -type f -printf '%s\n' | awk '{sum += $1} END {print int(sum / 1024)}')
	sed "s/@VERSION@/$version/; s/@ARCH@/$1/; s/@SIZE@/$size/" deploy/debian/control >"$root/DEBIAN/control"
	dpkg-deb --root-owner-group --build "$root" "$dist/kvd_${version}_$1.deb" >/dev/null
}

# Stages the manual, and the man pages and shell completions of each binary.
documentation() {
	local file binary
	git ls-files README.md CHANGELOG.md SECURITY.md CONTRIBUTING.md docs examples client/{python,typescript} ':!docs/*.go' ':!*_test.go' | while read -r file; do
		install -D -m 644 "$file" "$stage/manual/$file"
	done
	go run ./internal/mangen "$version" docs/reference/kvd.md "$stage/kvd/man/man1"
	go run ./internal/mangen "$version" docs/reference/commands.md "$stage/kvctl/man/man1"
	go build -ldflags '-s -w' -o "$stage/host/" ./cmd/kvd ./cmd/kvctl
	for binary in kvd kvctl; do
		for file in "bash/$binary" "zsh/_$binary" "fish/$binary.fish" "powershell/$binary.ps1"; do
			mkdir -p "$stage/$binary/completions/${file%/*}"
			"$stage/host/$binary" completion "${file%/*}" >"$stage/$binary/completions/$file"
		done
	done
}

licences >"$stage/THIRD-PARTY-LICENSES"
documentation
for target in "${targets[@]}"; do
	os=${target%/*} arch=${target#*/}
	name=kvd-$version-$os-$arch binaries=(./cmd/kvd ./cmd/kvctl)
	[ "$os" != windows ] || name=kvctl-$version-$os-$arch binaries=(./cmd/kvctl)
	echo "$name" >&2
	mkdir "$stage/$name"
	GOOS=$os GOARCH=$arch go build -trimpath -buildvcs=false -ldflags "-s -w $LDFLAGS" -o "$stage/$name/" "${binaries[@]}"
	cp LICENSE "$stage/THIRD-PARTY-LICENSES" "$stage/$name"
	for part in manual "${binaries[@]##*/}"; do
		cp -r "$stage/$part/." "$stage/$name"
	done
	if [ "$os" = linux ]; then
		cp -r deploy/{systemd,prometheus,grafana,haproxy,helm,kubernetes} "$stage/$name"
		debian "$arch" "$stage/$name"
	fi
	pack "$name"
done
(cd "$dist" && sha256sum -- * >"$stage/sums" && cp "$stage/sums" SHA256SUMS)
mv "$dist"/* "${DIST:-dist}"
