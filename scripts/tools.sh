#!/usr/bin/env bash
# Installs the tools that a check needs: into .tools, or, for a C compiler, a container
# engine, a browser, Node.js, Python and shell linters, PostgreSQL, Patroni and ZooKeeper, from the system's packages.
# usage: scripts/tools.sh proto|lint|promtool|helm|kubectl|kubernetes|actionlint|shellcheck|govulncheck|cc|spin|engine|haproxy|iproute|browser|languages|postgres|drain|patroni|zookeeper|zookeeper-apps
set -euo pipefail
cd "$(dirname "$0")/.."

install_go() { # NAME MODULE@VERSION [FLAG...]: once per version
	local name=$1 module=$2
	shift 2
	local stamp=.tools/.$name-${module##*@}
	[ -e "$stamp" ] && [ -x ".tools/$name" ] && return 0
	echo "installing $module" >&2
	mkdir -p .tools
	# With the Makefile's settings, the standard library is compiled only once.
	GOBIN="$PWD/.tools" CGO_ENABLED=0 GOFLAGS="$(GOFLAGS=-mod=mod scripts/goflags.sh)" go install -ldflags=-w "$@" "$module"
	rm -f ".tools/.$name-"*
	: >"$stamp"
}

install_packages() { # WHAT PACKAGE...: from Debian, as root
	echo "installing $1" >&2
	if [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; then
		apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${@:2}" >/dev/null
	else
		echo "install $1, then run this again" >&2
		exit 1
	fi
}

install_npm() { # DIRECTORY...: the packages in their lock files
	command -v npm >/dev/null || install_packages "Node.js and npm" nodejs npm
	local package
	for package; do
		[ "$package/node_modules/.package-lock.json" -nt "$package/package-lock.json" ] || (cd "$package" && npm ci >&2)
	done
}

install_conda() { # NAME PACKAGE=VERSION...: from conda-forge into .tools/NAME, once per list of packages
	local prefix=$PWD/.tools/$1
	shift
	[ "$(cat "$prefix/.packages" 2>/dev/null)" = "$*" ] && return 0
	if ! command -v micromamba >/dev/null; then
		echo "install micromamba (see \"Micromamba Installation\" in the Mamba manual), put it in PATH, then run this again" >&2
		exit 1
	fi
	echo "installing $*" >&2
	rm -rf "$prefix"
	micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge "$@"
	echo "$*" >"$prefix/.packages"
}

install_conda_or_go() { # NAME VERSION PACKAGE MODULE: prefers conda-forge, because compiling takes minutes
	if command -v micromamba >/dev/null; then
		install_conda "$1-env" "$3=$2"
		ln -sf "$1-env/bin/$1" ".tools/$1"
	else
		[ ! -L ".tools/$1" ] || rm ".tools/$1"
		install_go "$1" "$4@v$2"
	fi
}

case "${1:-}" in
proto)
	# The plugins have the versions of the run-time libraries in go.mod.
	install_conda_or_go buf 1.66.0 buf github.com/bufbuild/buf/cmd/buf
	install_go protoc-gen-go google.golang.org/protobuf/cmd/protoc-gen-go@v1.36.12
	install_go protoc-gen-go-grpc google.golang.org/grpc/cmd/protoc-gen-go-grpc@v1.6.2
	install_go protoc-gen-go-vtproto github.com/planetscale/vtprotobuf/cmd/protoc-gen-go-vtproto@v0.6.1-0.20240319094008-0393e58bdf10
	;;
lint)
	install_go golangci-lint github.com/golangci/golangci-lint/v2/cmd/golangci-lint@v2.15.0
	;;
promtool)
	# Omit service discovery, which depends on every cloud SDK.
	install_go promtool github.com/prometheus/prometheus/cmd/promtool@v0.316.0 -tags=remove_all_sd
	;;
helm)
	install_conda_or_go helm 4.2.0 kubernetes-helm helm.sh/helm/v4/cmd/helm
	;;
kubectl)
	# "go install" cannot build kubectl, because its module has replace directives.
	install_conda kubectl-env kubernetes-client=1.34.3
	ln -sf kubectl-env/bin/kubectl .tools/kubectl
	;;
kubernetes)
	install_conda kubernetes kubernetes-server=1.34.3
	;;
actionlint)
	install_conda_or_go actionlint 1.7.12 actionlint github.com/rhysd/actionlint/cmd/actionlint
	;;
shellcheck)
	command -v shellcheck >/dev/null || install_packages ShellCheck shellcheck
	;;
govulncheck)
	install_go govulncheck golang.org/x/vuln/cmd/govulncheck@v1.10.0
	;;
cc)
	command -v "${CC:-gcc}" >/dev/null || install_packages "gcc, which the race detector needs" gcc libc6-dev
	;;
spin)
	command -v spin >/dev/null || install_packages "the Spin model checker" spin
	;;
browser)
	command -v chromium-headless-shell >/dev/null || install_packages "Chromium's headless shell, for the dashboard" chromium-headless-shell
	[ -x /usr/sbin/nginx ] || install_packages nginx nginx-light
	;;
languages)
	{ command -v mypy && command -v flake8; } >/dev/null || install_packages "mypy and flake8" mypy flake8
	/usr/bin/python3 -c "import aiohttp, pip, pytest" 2>/dev/null ||
		install_packages "aiohttp, pip and pytest" python3-aiohttp python3-pip python3-pytest
	{ [ -x /usr/sbin/nginx ] && command -v jq && command -v curl; } >/dev/null || install_packages "nginx, jq and curl" nginx-light jq curl
	install_npm client/typescript examples/typescript
	;;
postgres)
	ls /usr/lib/postgresql/*/bin/postgres >/dev/null 2>&1 || install_packages PostgreSQL postgresql
	;;
drain)
	scripts/tools.sh postgres
	{ command -v redis-server && command -v python3; } >/dev/null || install_packages "Redis and Python" redis-server python3
	install_npm test/bench/drainworker
	;;
patroni)
	{ command -v patroni && command -v etcd && command -v etcdctl && ls /usr/lib/postgresql/*/bin/postgres && python3 -c "import consul"; } >/dev/null 2>&1 ||
		install_packages "PostgreSQL, Patroni and etcd" postgresql patroni python3-etcd python3-consul etcd-server etcd-client
	;;
zookeeper)
	{ command -v javac && ls /usr/share/java/{zookeeper,curator-recipes}.jar && /usr/bin/python3 -c "import kazoo, mock, objgraph, pytest"; } >/dev/null 2>&1 ||
		install_packages "ZooKeeper, Curator and Kazoo" libzookeeper-java libcurator-recipes-java python3-kazoo python3-mock python3-objgraph python3-pytest default-jdk-headless
	;;
zookeeper-apps)
	# About 900 MB. Solr 10.0 restarts its Overseer election at each reconnect, and can get stuck there (SOLR-18298, SOLR-18301).
	install_conda zookeeper-apps apache-solr=9.10.1 apache-flink-libraries=2.2.0 openjdk=25
	;;
haproxy)
	command -v haproxy >/dev/null || install_packages HAProxy haproxy
	;;
iproute)
	command -v ip >/dev/null || install_packages "iproute2, for network namespaces" iproute2
	;;
engine)
	{ command -v podman && command -v podman-compose && command -v debootstrap; } >/dev/null ||
		install_packages "podman, podman-compose and debootstrap" podman podman-compose runc netavark aardvark-dns iptables debootstrap
	;;
*)
	echo "usage: scripts/tools.sh proto|lint|promtool|helm|kubectl|kubernetes|actionlint|shellcheck|govulncheck|cc|spin|engine|haproxy|iproute|browser|languages|postgres|drain|patroni|zookeeper|zookeeper-apps" >&2
	exit 2
	;;
esac
