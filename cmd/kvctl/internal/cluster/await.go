package cluster

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

// clusterTask is work that the cluster does in the background, such as moving replicas, while a command waits for it.
type clusterTask struct {
	subject    string // as in "n2 n3" or "shards 5 6"
	statusHint string // how to see the progress, as in "'kvctl plan'"
	cancelHint string // how to stop the work, as in "undo it with `kvctl shard remove 5`"
	// poll returns the remaining work, and whether the task is done. A revertedError ends the wait; other errors are
	// retried.
	poll func(context.Context) (left []cli.ProgressLine, done bool, err error)
}

// pauseHint is the cancelHint of tasks that move slots.
func pauseHint(a *cli.App) string {
	return fmt.Sprintf("pause it with `%s plan pause`", a.CommandPrefix)
}

// awaitTask shows the remaining work until the task is done. Canceling ctx stops the wait, but not the task.
func awaitTask(ctx context.Context, a *cli.App, task clusterTask) error {
	progress := cli.NewProgress(a.Stderr)
	defer progress.Clear()

	for {
		remaining, done, err := task.poll(ctx)
		switch {
		case done || cli.IsErrorType[*revertedError](err):
			return err
		case err == nil:
			progress.Show(remaining)
		case ctx.Err() == nil:
			progress.ShowMessage("waiting: the cluster is unreachable: " + cli.OneLine(err.Error()))
		}

		if waitForNextPoll(ctx) != nil {
			return &unfinishedError{task: task, err: ctx.Err()}
		}
	}
}

// unfinishedError is returned if kvctl stops waiting for a task before it is done.
type unfinishedError struct {
	task clusterTask
	err  error // why the wait ended
}

func (e *unfinishedError) Error() string {
	return fmt.Sprintf("stopped waiting for %s; the operation continues in the background", e.task.subject)
}

func (e *unfinishedError) Unwrap() error { return e.err }

// revertedError is returned if another administrator has reverted the change that a command waits for.
type revertedError struct {
	state   string // as in "node n2 is in"
	command string // shows the state
}

func (e *revertedError) Error() string {
	return "the operation was reverted by another client: " + e.state
}

// unfinishedHints returns how to follow and how to stop the task of an unfinishedError.
func unfinishedHints(err error) any {
	e, _ := errors.AsType[*unfinishedError](err)
	return e.task.statusHint + ", or " + e.task.cancelHint
}

// revertedCommand returns the command that shows the state in a revertedError.
func revertedCommand(err error) any {
	e, _ := errors.AsType[*revertedError](err)
	return e.command
}
