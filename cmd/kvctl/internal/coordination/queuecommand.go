package coordination

import (
	"bytes"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/proto/queue"
)

// This file has what 'queue work' and 'queue pop' share.

// commandInputHelp describes commandFor.
const commandInputHelp = "COMMAND receives the message on stdin. Its environment has KVD_QUEUE_NAME, KVD_QUEUE_ID, KVD_QUEUE_PUSH_ID, KVD_QUEUE_ATTEMPTS,\n" +
	"KVD_QUEUE_PRIORITY, KVD_QUEUE_JOB (the job's name, or empty), KVD_QUEUE_REASON (its last error, or empty) and KVD_QUEUE_VALUE.\n" +
	"A variable is unset if it exceeds 64 KiB or contains a NUL byte. Without KVD_QUEUE_VALUE, COMMAND fails unless it reads its stdin.\n\n" +
	"If COMMAND fails, the processes that it has left running are terminated before the message is requeued. If it cannot be started,\n" +
	"kvctl releases the message without using up an attempt, and exits with status 1."

// shutdownSignalDelay is how long kvctl waits for a signal after the command has failed. A terminal or a service manager signals
// both processes, and the command can exit first.
const shutdownSignalDelay = 50 * time.Millisecond

type consumerFlags struct {
	name        string
	prefix      string // replaces the name; only 'queue work' has the flag
	visibility  time.Duration
	backoff     time.Duration
	maxBackoff  time.Duration
	maxAttempts int
	maxInFlight int
	command     []string
}

func (f *consumerFlags) add(cmd *cobra.Command) {
	cli.DurationVar(cmd.Flags(), &f.visibility, "visibility", concurrency.DefaultVisibility,
		"how long to hide the message from other consumers (the actual timeout can be up to 25% longer)")
	cmd.Flags().IntVar(&f.maxAttempts, "max-attempts", 0,
		"dead-letter the message after `N` failed deliveries (0 for no limit)")
	cmd.Flags().IntVar(&f.maxInFlight, "max-in-flight", 0,
		"take a message only while its queue has fewer than `N` in flight, with all consumers together (default: no limit)")
	cli.DurationVar(cmd.Flags(), &f.backoff, "backoff", concurrency.DefaultBackoff,
		"how long to delay the message if COMMAND fails, plus up to 50% of jitter; doubles with each attempt (0 requeues it immediately)")
	cli.DurationVar(cmd.Flags(), &f.maxBackoff, "max-backoff", concurrency.DefaultMaxBackoff,
		"upper limit for the backoff; a longer --backoff raises the default")
}

func (f *consumerFlags) check(cmd *cobra.Command, args []string) error {
	args, command, err := cli.SplitCommand(cmd, args)
	if err != nil {
		return err
	}
	f.command = command
	if !cmd.Flags().Changed("max-backoff") {
		f.maxBackoff = max(f.maxBackoff, f.backoff)
	}

	hasPrefix := cmd.Flags().Changed("prefix")
	switch {
	case hasPrefix && f.prefix == "":
		return cli.Usagef("invalid --prefix: must not be empty")
	case hasPrefix && len(args) > 0:
		return cli.Usagef("specify either a name or --prefix, not both: use -- before the command")
	case !hasPrefix && len(args) != 1:
		return cli.Usagef("accepts one name, received %d: use -- before the command", len(args))
	case f.maxAttempts < 0:
		return cli.Usagef("invalid --max-attempts %d: must not be negative", f.maxAttempts)
	case cmd.Flags().Changed("max-in-flight") && (f.maxInFlight < 1 || f.maxInFlight > concurrency.MaxInFlightLimit):
		return cli.Usagef("invalid --max-in-flight %d: must be 1 to %d", f.maxInFlight, concurrency.MaxInFlightLimit)
	case len(command) == 0 && (cmd.Flags().Changed("backoff") || cmd.Flags().Changed("max-backoff")):
		return cli.Usagef("--backoff and --max-backoff require COMMAND: without one, use 'kvctl queue nack --delay'")
	case f.backoff > f.maxBackoff:
		return cli.Usagef("invalid --backoff %v: must not exceed --max-backoff (%v)", f.backoff, f.maxBackoff)
	}

	if !hasPrefix {
		f.name = args[0]
	}
	return checkVisibility(f.visibility)
}

func (f *consumerFlags) options() []concurrency.QueueOption {
	return []concurrency.QueueOption{
		concurrency.Visibility(f.visibility),
		concurrency.MaxAttempts(f.maxAttempts),
		concurrency.MaxInFlight(f.maxInFlight),
		concurrency.Backoff(f.backoff, f.maxBackoff),
	}
}

// queueOf returns the name of the queue to which a message was pushed, also if it is a dead letter.
func (f *consumerFlags) queueOf(m *concurrency.Message) string {
	if f.prefix == "" {
		return f.name
	}
	if parent, isCompanion := queue.PrefixOf(m.Queue).Parent(); isCompanion {
		return parent.Name()
	}
	return m.Queue
}

// commandFor returns the subprocess that processes a message.
func (f *consumerFlags) commandFor(a *cli.App, m *concurrency.Message) cli.Subprocess {
	env := append(a.SubprocessEnv("KVD_QUEUE_"),
		"KVD_QUEUE_ID="+m.ID,
		"KVD_QUEUE_PUSH_ID="+m.PushID(),
		"KVD_QUEUE_ATTEMPTS="+strconv.Itoa(m.Attempts),
		"KVD_QUEUE_PRIORITY="+strconv.Itoa(m.Priority))
	env = cli.AppendVariable(env, "KVD_QUEUE_NAME", f.queueOf(m))
	env = cli.AppendVariable(env, "KVD_QUEUE_JOB", m.Name)
	env = cli.AppendVariable(env, "KVD_QUEUE_REASON", m.Reason)

	return cli.Subprocess{
		Args:           f.command,
		Env:            env,
		Input:          bytes.NewReader(m.Value),
		InputVariables: map[string]string{"KVD_QUEUE_VALUE": string(m.Value)},
		Grace:          f.killGrace(),
	}
}

// killGrace is the time between SIGTERM and SIGKILL.
func (f *consumerFlags) killGrace() time.Duration { return f.visibility / graceDivisor }

// maxTailBytes leaves space for an exit status in a reason.
const maxTailBytes = concurrency.MaxReasonSize - 32

// outputTail keeps the end of a command's output. It is safe for concurrent use, because background processes can still write.
type outputTail struct {
	mu   sync.Mutex
	data []byte
}

func (t *outputTail) Write(p []byte) (int, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.data = append(t.data, p...)
	t.data = t.data[max(len(t.data)-maxTailBytes, 0):]
	return len(p), nil
}

// explain adds the output to the command's error, which may be nil.
func (t *outputTail) explain(err error) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	text := strings.TrimSpace(strings.ToValidUTF8(string(t.data), "?"))
	if err == nil || text == "" {
		return err
	}
	return fmt.Errorf("%w: %s", err, text)
}
