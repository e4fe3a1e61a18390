package cli

import (
	"fmt"
	"strings"
)

// State is the state of a node, shard or check, optionally followed by a colon and details. It is colored on a terminal.
type State string

// ANSI escape sequences.
const (
	red        = "\x1b[31m"
	green      = "\x1b[32m"
	yellow     = "\x1b[33m"
	resetColor = "\x1b[0m"
)

var stateColors = map[string]string{
	"active":    green,
	"enabled":   green,
	"following": green,
	"healthy":   green,
	"ok":        green,
	"ready":     green,
	"same":      green,

	"behind":    yellow,
	"compacted": yellow,
	"disabled":  yellow,
	"drained":   yellow,
	"joining":   yellow,
	"leaving":   yellow,
	"not ready": yellow,
	"syncing":   yellow,
	"warning":   yellow,

	"corrupt":     red,
	"different":   red,
	"unreachable": red,
}

// stateLabels maps states whose JSON values are frozen to the terms that text output uses.
var stateLabels = map[string]State{
	"in":      "active",
	"silent":  "unreachable",
	"follows": "following",
	"copies":  "syncing",
}

// StateOf returns the State for the JSON value of a node, shard or mirror state.
func StateOf(value string) State {
	if label, ok := stateLabels[value]; ok {
		return label
	}
	return State(value)
}

// PrintState prints a state on its own line.
func (a *App) PrintState(s State) {
	a.writeState(s)
	fmt.Fprintln(a.Stdout)
}

func (a *App) writeState(s State) {
	name, _, _ := strings.Cut(string(s), ":")
	color := stateColors[name]
	colorEnabled := a.Terminal && a.Env["NO_COLOR"] == "" && a.Env["TERM"] != "dumb"
	if color == "" || !colorEnabled {
		fmt.Fprint(a.Stdout, s)
		return
	}

	// Stdout escapes control characters, so the colored name, which is a key of stateColors, bypasses it. A flush error is
	// sticky, and Run reports it.
	_ = a.Stdout.Flush()
	fmt.Fprint(a.RawStdout, color+name+resetColor)
	fmt.Fprint(a.Stdout, s[len(name):])
}
