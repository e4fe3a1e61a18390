package cluster

import (
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/secure"
)

const (
	// waitFlag makes 'check health' wait until the cluster is healthy, by default for at most defaultWait. After that time,
	// the cluster starts to replace an unreachable node.
	waitFlag    = "wait"
	defaultWait = 10 * time.Minute
)

// awaitHealth retries check until the cluster is healthy or the timeout expires, and returns the last result. It shows the
// outstanding problems while it waits.
func awaitHealth(
	ctx context.Context, a *cli.App, timeout time.Duration, check func(context.Context) (client.Health, error),
) (h client.Health, err error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	progress := cli.NewProgress(a.Stderr)
	defer progress.Clear()

	for first := true; ; first = false {
		attemptCtx, cancelAttempt := context.WithTimeout(ctx, cli.DefaultTimeout)
		next, checkErr := check(attemptCtx)
		cancelAttempt()

		// A check that was cut short is less accurate than the previous one. gRPC can see the deadline before ctx reports it.
		deadline, _ := ctx.Deadline()
		if first || (ctx.Err() == nil && time.Now().Before(deadline)) {
			h, err = next, checkErr
		}

		timedOut := errors.Is(err, client.ErrUnavailable) || errors.Is(err, context.DeadlineExceeded)
		retryable := timedOut && !secure.IsPermanent(err) && !errors.Is(err, client.ErrMixedClusters)
		switch {
		case err == nil && h.Healthy:
			return h, nil
		case err != nil && !retryable:
			return h, err
		case err != nil:
			progress.ShowMessage("waiting: " + cli.OneLine(err.Error()))
		default:
			lines := make([]cli.ProgressLine, len(h.Problems))
			for i, problem := range h.Problems {
				lines[i] = cli.ProgressLine{Text: "waiting: " + cli.OneLine(problem), State: problem}
			}
			progress.Show(lines)
		}

		if waitForNextPoll(ctx) != nil {
			return h, err
		}
	}
}
