package cli

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/secure"
)

// WithClient calls do with a client. timeout bounds the whole call unless --timeout overrides it; 0 means no limit.
func (a *App) WithClient(cmd *cobra.Command, timeout time.Duration, do func(context.Context, *client.Client) error) error {
	return a.withConfiguredClient(cmd, timeout, client.Config{}, do)
}

// WithClientForAllKeys is WithClient for unbounded scans. An error would force them to start over, so each request waits
// for up to LongTimeout for a leaderless shard.
func (a *App) WithClientForAllKeys(cmd *cobra.Command, do func(context.Context, *client.Client) error) error {
	return a.withConfiguredClient(cmd, 0 /* timeout */, client.Config{Timeout: LongTimeout}, do)
}

func (a *App) withConfiguredClient(
	cmd *cobra.Command, timeout time.Duration, cfg client.Config, do func(context.Context, *client.Client) error,
) error {
	if a.Timeout > 0 {
		timeout = a.Timeout
	}
	ctx := cmd.Context()
	if timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, timeout)
		defer cancel()
	}

	if a.Timeout == 0 {
		cfg.ConnectTimeout = DefaultTimeout // fail fast if no node responds, even if the work may take long
	} else {
		a.limitStreams(ctx)
	}
	return a.Connect(ctx, cmd, cfg, do)
}

// WithClientUntilDone calls do with a client and no overall deadline. --timeout applies to each request.
func (a *App) WithClientUntilDone(cmd *cobra.Command, do func(context.Context, *client.Client) error) error {
	cfg := client.Config{Timeout: DefaultTimeout}
	if a.Timeout > 0 {
		cfg.Timeout = a.Timeout
	}
	return a.Connect(cmd.Context(), cmd, cfg, do)
}

// Connect runs do with a client for the target cluster. It annotates timeouts with whether any node is reachable.
func (a *App) Connect(
	ctx context.Context, cmd *cobra.Command, cfg client.Config, do func(context.Context, *client.Client) error,
) error {
	if err := a.Configure(&cfg); err != nil {
		return err
	}
	cfg.Dial = a.Program.Dial
	if a.trace {
		cfg.Trace = a.printTrace
	}
	c, err := client.New(cfg)
	if err != nil {
		return &TargetError{err}
	}

	err = do(ctx, c)
	timedOut := errors.Is(err, client.ErrUnavailable) || errors.Is(err, context.DeadlineExceeded)
	explained := secure.IsPermanent(err) ||
		IsAnyError(err, client.ErrOnlySocket, client.ErrMixedClusters, client.ErrOutcomeUnknown)
	if timedOut && !explained && cmd.Context().Err() == nil {
		err = a.diagnoseTimeout(cmd.Context(), c, err)
	}

	if closeErr := c.Close(); err == nil && closeErr != nil {
		err = fmt.Errorf("close client: %w", closeErr)
	}
	return err
}

// responseTimeout bounds the reachability check that follows a timeout.
const responseTimeout = time.Second

// slowError reports a request that timed out although nodes are reachable.
type slowError struct{ err error }

func (e *slowError) Error() string { return e.err.Error() }

func (e *slowError) Unwrap() error { return e.err }

// noResponseError reports that no endpoint responded. Its message includes only the last attempt's cause.
type noResponseError struct {
	endpoint string
	cause    error // why the last attempt failed
	err      error // the request's error
}

func (e *noResponseError) Error() string {
	return fmt.Sprintf("cannot reach %s: %s", e.endpoint, LastCause(e.cause.Error()))
}

// LastCause returns the innermost part of an error message, without the prefixes added by wrapping.
func LastCause(text string) string {
	start := strings.LastIndex(text, ": ") + 1
	return strings.Trim(text[start:], ` "`)
}

func (e *noResponseError) Unwrap() error { return e.err }

// diagnoseTimeout checks whether any node is reachable, and wraps the error of a timed-out request accordingly.
func (a *App) diagnoseTimeout(ctx context.Context, c *client.Client, err error) error {
	ctx, cancel := context.WithTimeout(ctx, responseTimeout)
	defer cancel()
	if _, mapErr := c.Admin().ClusterMap(ctx); mapErr == nil {
		return &slowError{err}
	}

	if e, ok := errors.AsType[*client.UnreachableError](err); ok && e.Cause != nil {
		endpoint := a.Endpoints[0]
		if len(a.Endpoints) > 1 {
			endpoint = "any endpoint, including " + e.Addr
		}
		return &noResponseError{endpoint, e.Cause, err}
	}
	return fmt.Errorf("%w (endpoints %s)", err, strings.Join(a.Endpoints, ","))
}

// SettleOutcome determines the outcome of a write that timed out. If the write was executed, it passes the result to
// onExecuted. Errors other than client.OutcomeUnknownError are returned unchanged. ctx must be the command's context,
// because the write's has expired.
func SettleOutcome(ctx context.Context, err error, onExecuted func(client.Settled) error) error {
	unknown, ok := errors.AsType[*client.OutcomeUnknownError](err)
	if !ok {
		return err
	}

	ctx, cancel := context.WithTimeout(ctx, DefaultTimeout)
	defer cancel()
	settled, settleErr := unknown.Settle(ctx)
	switch {
	case errors.Is(settleErr, client.ErrRequestExpired), errors.Is(settleErr, client.ErrClusterReplaced):
		return settleErr
	case settleErr != nil:
		return fmt.Errorf("%w: %w", client.ErrOutcomeUnknown, unknown.Cause)
	case !settled.Executed:
		return fmt.Errorf("timed out: %w", client.ErrVoid)
	case settled.Err != nil:
		return settled.Err
	}
	return onExecuted(settled)
}
