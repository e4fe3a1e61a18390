package cli

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// Exit statuses. Scripts rely on them.
const (
	ExitOK              = 0
	ExitFailed          = 1
	ExitUsage           = 2
	ExitConditionFailed = 3
	ExitNotFound        = 4
	ExitOutcomeUnknown  = 5
)

// UsageError reports invalid arguments or environment variables.
type UsageError struct{ Err error }

func (e *UsageError) Error() string { return e.Err.Error() }
func (e *UsageError) Unwrap() error { return e.Err }

// Usagef returns a UsageError with a formatted message.
func Usagef(format string, args ...any) error {
	return &UsageError{fmt.Errorf(format, args...)}
}

// reasonsByStatus maps exit statuses to the JSON "reason" of kvctl's own errors. Client errors have more specific reasons.
var reasonsByStatus = map[int]string{
	ExitFailed:          "failed",
	ExitUsage:           "invalid",
	ExitConditionFailed: "condition_failed",
	ExitNotFound:        "not_found",
	ExitOutcomeUnknown:  "outcome_unknown",
}

// reportError prints an error with advice to stderr, on one line. With -o json, it uses the HTTP API's error format.
// Stdout may already hold results, such as the problems found by a check.
func (a *App) reportError(command string, err error) {
	if errors.As(err, new(*statusError)) {
		return // the subprocess has printed its own error
	}

	stderr := &escapingWriter{w: unescaped(a.Stderr)}
	advice := a.Program.Advice(command, err)
	message := strings.ReplaceAll(OneLine(err.Error()), context.Canceled.Error(), "interrupted")
	if a.Output == OutputJSON {
		defaultReason := reasonsByStatus[a.Program.ExitStatus(err)]
		out := struct {
			jsonapi.Error
			Advice string `json:"advice,omitempty"`
		}{jsonapi.NewError(err, defaultReason), advice}
		out.Message = message
		_ = writeJSON(stderr, map[string]any{"error": out}) // stderr is the last resort
		return
	}

	line := "kvctl: " + message
	if advice != "" {
		line += " - " + advice
	}
	fmt.Fprintln(stderr, line)
}

// OneLine makes a message from a node or a file safe to print on one line.
func OneLine(s string) string { return jsonapi.OneLine(s) }

// FileError reports that an existing or missing file prevented a command from running. Nothing was written.
type FileError struct{ Text string }

func (e *FileError) Error() string { return e.Text }

func (e *FileError) Unwrap() error { return client.ErrRefused }
