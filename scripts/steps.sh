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
	for i in "${!background_pids[@]}"; do
		step "${background_names[i]}" wait "${background_pids[i]}"
		cat "${background_logs[i]}"
		rm "${background_logs[i]}"
	done
	printf '\n=== done (%ss)\n' "$SECONDS"
	for name in "${failed[@]}"; do echo "failed: $name"; done
	[ ${#failed[@]} = 0 ]
}
