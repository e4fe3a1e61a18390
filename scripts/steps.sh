# Sourced by bash scripts that continue after a failed step: step runs one, and finish lists the failures.
failed=()
step() { # NAME COMMAND...
	printf '\n=== %s (%ss)\n' "$1" "$SECONDS"
	"${@:2}" || failed+=("$1")
}
background_names=() background_pids=() background_logs=()
background_step() { # NAME COMMAND...: starts a step at the lowest priority; finish waits for it and prints its output
	local log
	log=$(mktemp)
	# Background commands ignore Ctrl-C by default.
	(trap - INT; exec nice -n 19 "${@:2}") >"$log" 2>&1 &
	background_names+=("$1") background_pids+=($!) background_logs+=("$log")
}
finish() { # fails if any step failed
	local i # the loops count, because bash 3 treats an empty array as unset
	for ((i = 0; i < ${#background_pids[@]}; i++)); do
		step "${background_names[i]}" wait "${background_pids[i]}"
		cat "${background_logs[i]}"
		rm "${background_logs[i]}"
	done
	printf '\n=== done (%ss)\n' "$SECONDS"
	for ((i = 0; i < ${#failed[@]}; i++)); do echo "failed: ${failed[i]}"; done
	[ ${#failed[@]} = 0 ]
}
