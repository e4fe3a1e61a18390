#!/usr/bin/env bash
# Generates deploy/kubernetes from the Helm chart, preserving the comment at the top of each file, and copies the
# alerting rules into the chart. With --check, fails if a file is out of date instead.
set -euo pipefail
cd "$(dirname "$0")/.."

mode=${1:-}
if [ -n "$mode" ] && [ "$mode" != --check ]; then
	echo "usage: scripts/manifests.sh [--check]" >&2
	exit 2
fi

generate() { # FILE TEMPLATE...
	local file=deploy/kubernetes/$1 header body
	shift
	header=$(sed '/^apiVersion:/,$d' "$file")
	body=$(.tools/helm --kubeconfig /dev/null template kvd deploy/helm/kvd --namespace default "${@/#/--show-only=templates/}" \
		--set image.repository=registry.example.com/kvd,backup.enabled=true,mirror.enabled=true,hooks.enabled=false | sed '1d; /^# Source: /d; /^$/d')
	if [ "$mode" != --check ]; then
		printf '%s\n' "$header" "$body" >"$file"
	elif ! printf '%s\n' "$header" "$body" | diff -u "$file" -; then
		echo "$file is out of date: edit deploy/helm/kvd and run 'make manifests'" >&2
		exit 1
	fi
}

if [ "$mode" != --check ]; then
	cp deploy/{prometheus,helm/kvd}/kvd.rules.yaml
elif ! diff -u deploy/{helm/kvd,prometheus}/kvd.rules.yaml; then
	echo "the chart's copy of the alerting rules is out of date: run 'make manifests'" >&2
	exit 1
fi

generate kvd.yaml {service,networkpolicy,poddisruptionbudget,statefulset}.yaml
generate secret.yaml secret.yaml
generate backup.yaml backup.yaml
generate mirror.yaml mirror.yaml
