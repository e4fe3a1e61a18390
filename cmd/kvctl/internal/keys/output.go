package keys

import (
	"fmt"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// printPrev prints the value that a write replaced.
func printPrev(a *cli.App, prev *client.KeyValue) error {
	if prev == nil {
		_, err := fmt.Fprintln(a.Stderr, "kvctl: no previous value")
		return err
	}
	return a.PrintValue(prev.Value)
}

// printWriteTable prints the result of a write as a table with one row.
func printWriteTable(a *cli.App, headers []string, cells []any, withPrev bool, prev *client.KeyValue) error {
	if withPrev {
		headers = append(headers, "PREV REVISION", "PREV VALUE")
		if prev != nil {
			cells = append(cells, prev.ModRevision, cli.FormatCell(string(prev.Value)))
		}
	}
	t := a.NewTable(headers...)
	t.AddRow(cells...)
	return t.Flush()
}

// printStaleness prints the age of a stale read to stderr, so that stdout contains only values.
func printStaleness(a *cli.App, age time.Duration) {
	fmt.Fprintf(a.Stderr, "kvctl: stale read, at most %d ms old\n", age.Milliseconds())
}

func keyHeaders(withValue bool) []string {
	headers := []string{"KEY", "CREATE REVISION", "MOD REVISION", "VERSION", "LEASE", "EXPIRES IN"}
	if withValue {
		headers = append(headers, "VALUE")
	}
	return headers
}

func keyCells(kv client.KeyValue, withValue bool) []any {
	cells := []any{cli.FormatCell(kv.Key), kv.CreateRevision, kv.ModRevision, kv.Version, jsonapi.LeaseID(kv.Lease), timeLeft(kv)}
	if withValue {
		cells = append(cells, cli.FormatCell(string(kv.Value)))
	}
	return cells
}

// timeLeft returns the time until a key expires, or "" if it has no TTL.
func timeLeft(kv client.KeyValue) string {
	if kv.Expiry == nil {
		return ""
	}
	return kv.Expiry.Left().Round(100 * time.Millisecond).String()
}
