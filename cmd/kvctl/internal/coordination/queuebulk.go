package coordination

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/textfile"
)

// This file has what the commands for many messages share.

const readIDsHelp = "With - instead of IDs, they are read from stdin, separated by spaces or newlines."

// readIDs returns the IDs in args, or those on stdin if args is "-".
func readIDs(a *cli.App, args []string) ([]string, error) {
	switch {
	case len(args) == 0:
		return nil, nil
	case !slices.Contains(args, "-"):
		return args, nil
	case len(args) > 1:
		return nil, cli.Usagef("specify either IDs or -")
	}

	data, err := a.ReadValue(args, false /* hasFile */, "" /* file */)
	if errors.Is(err, client.ErrValueTooLarge) {
		return nil, fmt.Errorf("read IDs: stdin is larger than %d bytes: split it", cli.MaxInputBytes)
	}
	if err == nil {
		data, err = textfile.ToUTF8(data)
	}
	if err != nil {
		return nil, fmt.Errorf("read IDs: %w", err)
	}
	ids := strings.Fields(string(data))
	if len(ids) == 0 {
		return nil, errNoIDs
	}
	return ids, nil
}

const upToFlag = "up-to-revision"

// addUpToFlag adds the flag that limits a command to what its user has seen. The function returns nil unless the flag is set.
func addUpToFlag(cmd *cobra.Command) (upTo func() *uint64) {
	revision := cmd.Flags().Uint64(upToFlag, 0, "leave the messages that have changed after revision `R`, which 'depth' and 'list' print with -o json")
	return func() *uint64 {
		if !cmd.Flags().Changed(upToFlag) {
			return nil
		}
		return revision
	}
}

// bulkResult is the result of an operation on many messages.
type bulkResult struct {
	json     any
	doneText string
	count    int
	errLeft  error // nil unless it has left messages alone; see leftError
	errNone  error // the error if it has found no message
}

// leftError returns the error for the IDs that an operation has left alone because of cause, or nil if there are none.
func leftError(ids []string, cause error) error {
	switch len(ids) {
	case 0:
		return nil
	case 1:
		return fmt.Errorf("%s: %w", ids[0], cause)
	}
	return fmt.Errorf("%s and %d more, which -o json lists: %w", ids[0], len(ids)-1, cause)
}

// report prints the result, and returns the command's error. err is that of the operation, which is not atomic.
func (r *bulkResult) report(a *cli.App, err error) error {
	if err != nil {
		if r.count > 0 {
			fmt.Fprintf(a.Stderr, "kvctl: at least %d messages were %s: run the command again for the rest\n", r.count, r.doneText)
		}
		return err
	}

	if err := a.PrintRow(r.json, []string{"COUNT"}, []any{r.count}, fmt.Sprint(r.doneText, " ", r.count)); err != nil {
		return err
	}
	if r.errLeft == nil && r.count == 0 {
		return r.errNone
	}
	return r.errLeft
}
