package cluster

import (
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/proto/secure"
)

const (
	// waitFlag makes 'check health' wait until the cluster is healthy, by default for at most defaultWait. After that time,
	// the cluster starts to replace an unreachable node.
	waitFlag    = "wait"
	defaultWait = 10 * time.Minute
)

// awaitHealth repeats a check until the cluster is healthy, or timeout has passed, and returns the last result. Meanwhile it
// shows the problems.
func awaitHealth(ctx context.Context, a *cli.App, timeout time.Duration, check func(context.Context) (client.Health, error)) (h client.Health, err error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	p := cli.NewProgress(a.Stderr)
	defer p.Clear()

	for first := true; ; first = false {
		attempt, done := context.WithTimeout(ctx, cli.DefaultTimeout)
		next, checkErr := check(attempt)
		done()

		// A check that was cut short is less accurate than the previous one. gRPC can see the deadline before ctx reports it.
		deadline, _ := ctx.Deadline()
		if first || (ctx.Err() == nil && time.Now().Before(deadline)) {
			h, err = next, checkErr
		}

		timedOut := errors.Is(err, client.ErrUnavailable) || errors.Is(err, context.DeadlineExceeded)
		switch {
		case err == nil && h.Healthy, err != nil && (!timedOut || secure.IsPermanent(err) || errors.Is(err, client.ErrMixedClusters)):
			return h, err
		case err != nil:
			p.ShowMessage("waiting: " + cli.OneLine(err.Error()))
		default:
			lines := make([]cli.ProgressLine, len(h.Problems))
			for i, problem := range h.Problems {
				lines[i] = cli.ProgressLine{Text: "waiting: " + cli.OneLine(problem), State: problem}
			}
			p.Show(lines)
		}

		if waitForNextPoll(ctx) != nil {
			return h, err
		}
	}
}
