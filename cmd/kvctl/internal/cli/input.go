package cli

import (
	"fmt"
	"io"
	"os"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
)

// MaxInputBytes limits memory use on unbounded input. The server enforces the actual value size limit.
const MaxInputBytes = 64 << 20

// CheckKeyAndValueArgs rejects more than two arguments, which are most likely a value with unquoted spaces.
func CheckKeyAndValueArgs(cmd *cobra.Command, args []string) error {
	if len(args) > 2 {
		return fmt.Errorf("%s accepts one value, received %d: quote values that contain spaces", cmd.Name(), len(args)-1)
	}
	return cobra.MinimumNArgs(1)(cmd, args)
}

// ValueFromArgs returns the value for the arguments KEY [VALUE]: VALUE, or the content of file or stdin. "-" means stdin,
// unless it follows "--".
func (a *App) ValueFromArgs(cmd *cobra.Command, args []string, file string) ([]byte, error) {
	hasFile := cmd.Flags().Changed("from-file")
	dash := cmd.ArgsLenAtDash()
	switch {
	case len(args) < 2:
		return a.ReadValue(nil /* args */, hasFile, file)
	case hasFile:
		return nil, Usagef("VALUE and --from-file are mutually exclusive")
	case dash >= 0 && dash < len(args):
		return []byte(args[1]), nil
	}
	return a.ReadValue(args[1:], false /* hasFile */, "" /* file */)
}

// ReadValue returns the argument if there is one, or else the content of file or stdin.
func (a *App) ReadValue(args []string, hasFile bool, file string) ([]byte, error) {
	stop := a.LimitInput()
	defer stop()

	switch {
	case hasFile && file != "-":
		// Opening a named pipe blocks until it has a writer.
		f, err := Await(a.streamCtx, func() (*os.File, error) { return os.Open(file) }) //nolint:gosec // the user names it
		if err != nil {
			return nil, fmt.Errorf("read value: %w", err)
		}
		defer f.Close()
		return readBounded(Interruptible[io.Reader](a, f), file)
	case hasFile, len(args) > 0 && args[0] == "-":
		return readBounded(a.Stdin, "stdin")
	case len(args) > 0:
		return []byte(args[0]), nil
	case isPiped(a.Stdin):
		return readBounded(a.Stdin, "stdin")
	default:
		return nil, Usagef("a value is required: pass VALUE, use --from-file, or pipe it to stdin")
	}
}

func readBounded(r io.Reader, name string) ([]byte, error) {
	value, err := io.ReadAll(io.LimitReader(r, MaxInputBytes+1))
	if err != nil {
		return nil, fmt.Errorf("read value from %s: %w", name, err)
	}
	if len(value) > MaxInputBytes {
		return nil, fmt.Errorf("%w: %s is larger than %d bytes (the limit is %d)",
			client.ErrValueTooLarge, name, MaxInputBytes, client.MaxValueSize)
	}
	return value, nil
}

// isPiped reports whether r is a pipe or a regular file. If VALUE is omitted, kvctl must not accidentally read an empty
// value from a terminal, or from /dev/null when run by a daemon.
func isPiped(r io.Reader) bool {
	f, ok := Underlying(r).(*os.File)
	if !ok {
		return r != nil
	}
	info, err := f.Stat()
	return err == nil && info.Mode()&os.ModeCharDevice == 0
}
