package security

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

// filterCallers returns the callers for which match is true.
func filterCallers(callers []client.Caller, match func(client.Caller) bool) (out []client.Caller) {
	for _, c := range callers {
		if match(c) {
			out = append(out, c)
		}
	}
	return out
}

// callerRetention is how long nodes remember their callers.
const callerRetention = time.Hour

// callerPeriod describes the period that the records of all nodes cover. It is shorter than callerRetention after a restart,
// because nodes keep the records in memory.
func callerPeriod(since time.Time) string {
	if covered := time.Since(since); covered < callerRetention {
		return fmt.Sprintf("in the last hour (a node restarted, so data is complete only for the last %s)",
			cli.ShortDurationText(max(0, covered)))
	}
	return "in the last hour"
}

func isRejected(c client.Caller) bool  { return c.Refused > 0 }
func isPlaintext(c client.Caller) bool { return c.Plaintext }

// printRejected prints a table of callers whose requests were denied, or would have been.
func printRejected(a *cli.App, callers []client.Caller) error {
	t := a.NewTable("USER", "ADDRESS", "NODE", "DENIED", "LAST SEEN", "EXAMPLE")
	for _, c := range callers {
		lastSeen := cli.ShortDurationText(time.Since(c.Last)) + " ago"
		t.AddRow(c.User, c.Addr, c.Node, c.Refused, lastSeen, cli.FormatCell(c.Example))
	}
	return t.Flush()
}

// printPlaintext prints a table of callers that do not use TLS.
func printPlaintext(a *cli.App, callers []client.Caller) error {
	t := a.NewTable("ADDRESS", "USER", "VERSION", "NODE", "LAST SEEN")
	for _, c := range callers {
		lastSeen := cli.ShortDurationText(time.Since(c.Last)) + " ago"
		t.AddRow(c.Addr, c.User, cli.OrDash(c.Version), c.Node, lastSeen)
	}
	return t.Flush()
}

// noteSocketScope says that an admin socket reports only the clients of its own node.
func noteSocketScope(a *cli.App) {
	if a.UsesSocket() {
		fmt.Fprintln(a.Stderr, "kvctl: only this node's clients are listed over a Unix socket: pass client addresses in --endpoints to check all nodes")
	}
}

var errCallersMissing = errors.New("the list lacks the clients of unreachable nodes")

// checkAllListed returns an error if some nodes did not report their callers.
func checkAllListed(callers client.Callers) error {
	if len(callers.Silent) == 0 {
		return nil
	}
	return fmt.Errorf("%w: %s", errCallersMissing, strings.Join(callers.Silent, ", "))
}
