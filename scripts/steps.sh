# shellcheck shell=bash
# Sourced by bash scripts that continue after a failed step: step runs one, and finish lists the failures.
# The loops count, because bash 3 treats an empty array as unset.
failed=() flaky=()
background_names=() background_pids=() background_logs=()
results= # the directory with a file of results for each step on $tree; empty: nothing is recorded
resume=false

# Ctrl-C ends the run, even if the step's command handles it. The step then has no result.
trap 'exit 130' INT

tree_hash() ( # prints the hash of all files that git does not ignore, whether they are committed or not
	dir=$(mktemp -d) || exit
	trap 'rm -rf "$dir"' EXIT
	# With GIT_DIR, git ignores a repository in which a source archive was unpacked.
	export GIT_DIR=.git GIT_INDEX_FILE=$dir/index
	git read-tree HEAD && git add --all && git write-tree
)

record_results() { # DIRECTORY RESUME: git must ignore the directory; if RESUME is true, steps that have passed are skipped
	if ! tree=$(tree_hash); then
		echo "cannot identify the source tree with git, so all steps run, and their results are not recorded" >&2
		return
	fi
	results=$1/$tree
	resume=$2
	mkdir -p "$results"
}

is_tree_unchanged() { [ -n "$results" ] && [ "$(tree_hash)" = "$tree" ]; }

run_and_record() { # NAME COMMAND...
	if ! is_tree_unchanged; then
		[ -z "$results" ] || echo "the tree has changed during the run, so this result is not recorded"
		"${@:2}"
		return
	fi
	if $resume && [ "$(tail -n 1 "$results/$1" 2>/dev/null)" = passed ]; then
		echo "skipped: it has passed on this tree"
		return
	fi

	local result=passed
	"${@:2}" || result=failed
	if is_tree_unchanged; then
		echo $result >>"$results/$1"
	fi
	[ $result = passed ]
}

report() { # NAME COMMAND...
	printf '\n=== %s (%ss)\n' "$1" "$SECONDS"
	if ! "${@:2}"; then
		failed+=("$1")
	elif grep -qsx failed "$results/$1" && is_tree_unchanged; then
		flaky+=("$1")
	fi
}

step() { # NAME COMMAND...
	report "$1" run_and_record "$@"
}

background_step() { # NAME COMMAND...: starts a step at the lowest priority
	local log
	log=$(mktemp)
	(
		# Background commands ignore Ctrl-C by default.
		trap - INT
		trap 'rm -f "$log"; exit 130' INT
		run_and_record "$1" nice -n 19 "${@:2}"
	) >"$log" 2>&1 &
	background_names+=("$1") background_pids+=($!) background_logs+=("$log")
}

await_background_steps() { # also prints their output
	local i
	for ((i = 0; i < ${#background_pids[@]}; i++)); do
		report "${background_names[i]}" wait "${background_pids[i]}"
		cat "${background_logs[i]}"
		rm "${background_logs[i]}"
	done
	background_names=() background_pids=() background_logs=()
}

finish() { # fails if any step failed
	local i
	await_background_steps
	printf '\n=== done (%ss)\n' "$SECONDS"
	for ((i = 0; i < ${#flaky[@]}; i++)); do echo "flaky: ${flaky[i]} (it has both failed and passed on this tree)"; done
	for ((i = 0; i < ${#failed[@]}; i++)); do echo "failed: ${failed[i]}"; done
	[ ${#failed[@]} = 0 ]
}
