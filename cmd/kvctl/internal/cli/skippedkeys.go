package cli

import (
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/reserved"
	"github.com/kvd-io/kvd/proto/slot"
)

// A user who selects keys in queue/ is probably looking for jobs, which a range skips unless it lies inside one queue. Every
// command says so by the rule in this file. It needs no request, and so also holds for a watch, and without a quorum.

// Selection is the keys that have a prefix and lie in [Start, End). Any of these may be empty.
type Selection struct{ Prefix, Start, End string }

// NoteSkippedKeys tells the user if a selection begins in queue/ and skips reserved keys, unless cmd was given --internal.
func (a *App) NoteSkippedKeys(cmd *cobra.Command, s Selection) {
	start, end := max(s.Prefix, s.Start), string(slot.EndOfPrefix([]byte(s.Prefix)))
	if end == "" || (s.End != "" && s.End < end) {
		end = s.End
	}
	isRejected := reserved.IsTagPrefix(s.Prefix) // with an error that says the same
	if reserved.Hidden([]byte(start), []byte(end)) && !isRejected && !cmd.Flags().Changed("internal") {
		a.NoteSkippedKeysAt(start, cmd.Flags().Lookup("internal") != nil)
	}
}

// NoteSkippedKeysAt is NoteSkippedKeys for a command that knows that it has skipped reserved keys. It reports whether start lies
// in queue/.
func (a *App) NoteSkippedKeysAt(start string, hasInternalFlag bool) bool {
	if !strings.HasPrefix(start, queue.Root) {
		return false
	}
	advice := "select the prefix of one queue, such as queue/{NAME}/"
	if hasInternalFlag {
		advice = "pass --internal to include them, or --internal=false to hide this message"
	}
	a.PrintNotice(fmt.Sprintf("the reserved keys of queues are skipped at %.100q: %s", start, advice))
	return true
}
