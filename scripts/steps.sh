# shellcheck shell=bash
# Sourced by bash scripts that continue after a failed step: step runs one, and finish lists the failures.
# The loops count, because bash 3 treats an empty array as unset.
failed=() flaky=()
background_names=() background_pids=() background_logs=()
results= # the directory with each step's results, by the hash of its inputs; empty: nothing is recorded
resume=false

# Ctrl-C ends the run, even if the step's command handles it. The step then has no result.
trap 'exit 130' INT

# The caller defines list_inputs NAME, which describes what a step depends on. It may call "git ls-files --stage", which
# then lists all files that git does not ignore, whether they are committed or not.
inputs_hash() ( # NAME
	dir=$(mktemp -d) || exit
	trap 'rm -rf "$dir"' EXIT
	# With GIT_DIR, git ignores a repository in which a source archive was unpacked.
	export GIT_DIR=.git GIT_INDEX_FILE=$dir/index
	git read-tree HEAD && git add --all && list_inputs "$1" >"$dir/inputs" && git hash-object "$dir/inputs"
)

record_results() { # DIRECTORY RESUME: git must ignore the directory; if RESUME is true, steps that have passed are skipped
	if ! git --git-dir .git rev-parse HEAD >/dev/null; then
		echo "cannot identify the source files with git, so all steps run, and their results are not recorded" >&2
		return
	fi
	results=$1
	resume=$2
	mkdir -p "$results"
}

record_of() { # NAME: prints the path of the step's results on its present inputs
	local hash
	hash=$(inputs_hash "$1") && echo "$results/$1-$hash"
}

run_and_record() { # NAME COMMAND...
	if [ -z "$results" ]; then
		"${@:2}"
		return
	fi

	local record result=passed
	record=$(record_of "$1") || return
	if $resume && [ "$(tail -n 1 "$record" 2>/dev/null)" = passed ]; then
		echo "skipped: it has passed on these inputs"
		return
	fi

	local began=$SECONDS
	"${@:2}" || result=failed
	echo "$1 took $((SECONDS - began))s"
	if [ "$(record_of "$1")" = "$record" ]; then
		echo $result >>"$record"
	else
		echo "the inputs have changed during the step, so its result is not recorded"
	fi
	[ $result = passed ]
}

report() { # NAME COMMAND...
	printf '\n=== %s (%ss)\n' "$1" "$SECONDS"
	if ! "${@:2}"; then
		failed+=("$1")
	elif [ -n "$results" ] && grep -qsx failed "$(record_of "$1")"; then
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

idle_step() { # NAME COMMAND...: runs a step when those in the background are done
	await_background_steps
	step "$@"
}

finish() { # fails if any step failed
	local i
	await_background_steps
	printf '\n=== done (%ss)\n' "$SECONDS"
	for ((i = 0; i < ${#flaky[@]}; i++)); do echo "flaky: ${flaky[i]} (it has both failed and passed on the same inputs)"; done
	for ((i = 0; i < ${#failed[@]}; i++)); do echo "failed: ${failed[i]}"; done
	[ ${#failed[@]} = 0 ]
}
