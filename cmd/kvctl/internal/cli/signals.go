package cli

import (
	"context"
	"errors"
	"os"
	"os/signal"
	"slices"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
)

// raiseTimeout bounds the wait for a signal that kvctl has sent to itself, which another thread may handle.
const raiseTimeout = 5 * time.Second

// Main runs kvctl as this process, and returns its exit status. A signal cancels the command.
//
// After SIGINT, the process cleans up and then dies of that signal. A shell whose child exits normally, with whatever status,
// assumes that the child has handled Ctrl-C, and continues its script.
func (p Program) Main() int {
	interrupts := make(chan os.Signal, 1)
	if !signal.Ignored(os.Interrupt) {
		signal.Notify(interrupts, os.Interrupt)
	}
	signalCtx, stop := signal.NotifyContext(context.Background(), WithoutIgnoredSignals(os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)...)

	// Forward the cancellation to a plain context. signalCtx's cause names the signal, and requests would return that
	// instead of context.Canceled.
	ctx, cancel := context.WithCancel(context.Background())
	context.AfterFunc(signalCtx, cancel)

	a := p.newApp(ctx, os.Stdin, os.Stdout, os.Stderr, os.Environ())
	status := a.run(ctx, os.Args[1:])
	stop()
	if a.RunsUntilInterrupted {
		return status
	}

	signal.Stop(interrupts)
	if len(interrupts) == 0 {
		return status
	}
	raiseInterrupt()
	return signalStatusOffset + int(syscall.SIGINT)
}

// raiseInterrupt kills this process with SIGINT. It returns where that is impossible: on Windows, and as a container's init.
func raiseInterrupt() {
	self, err := os.FindProcess(os.Getpid())
	if err != nil || self.Pid == 1 {
		return
	}
	if err := self.Signal(os.Interrupt); err == nil {
		time.Sleep(raiseTimeout)
	}
}

// WithoutIgnoredSignals filters out the signals that were ignored when kvctl started, for example by nohup.
func WithoutIgnoredSignals(signals ...os.Signal) []os.Signal {
	return slices.DeleteFunc(signals, signal.Ignored)
}

// DelayCancellation returns a context that follows ctx, but delays cancellation by a signal for a grace period. The
// subprocess receives the signal too, and can use that time to clean up.
func DelayCancellation(ctx context.Context, grace time.Duration) (context.Context, context.CancelFunc) {
	delayed, cancel := context.WithCancel(context.WithoutCancel(ctx))
	stop := context.AfterFunc(ctx, func() {
		if errors.Is(ctx.Err(), context.Canceled) {
			_ = notify.Pause(delayed, grace)
		}
		cancel()
	})
	return delayed, func() {
		stop()
		cancel()
	}
}
