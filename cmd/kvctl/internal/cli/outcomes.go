package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"
	"syscall"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/secure"
)

// Outcome maps a class of errors to an exit status and advice for the user.
type Outcome struct {
	Matches func(error) bool
	Status  int    // defaults to ExitFailed
	Command string // if set, restricts the outcome to this command and its subcommands
	Advice  string
	// AdviceArg, if set, makes Advice a format string and returns its argument.
	AdviceArg func(error) any
}

// errorOutcomes covers the errors of the client and this package. The first match wins, so an error must precede any that
// it may wrap.
var errorOutcomes = []Outcome{
	{
		Matches: MatchesAny(concurrency.ErrLockLost, concurrency.ErrSessionLost),
		Advice:  "another client may now hold the lock: writes under it, or with its token in --fence, are rejected",
	},

	// An unknown outcome wraps the error of the last attempt, which says nothing about earlier ones.
	{
		Matches: MatchesAny(client.ErrOutcomeUnknown),
		Command: "kvctl shard add",
		Advice:  "the shards may have been added: check 'kvctl shard list' before retrying",
	},
	{
		Matches: MatchesAny(client.ErrOutcomeUnknown),
		Status:  ExitOutcomeUnknown,
		Advice:  "the write may have been applied: check before retrying",
	},

	// A condition was not met, or something does not exist.
	{
		Matches: MatchesAny(client.ErrConditionFailed),
		Status:  ExitConditionFailed,
		Advice:  "reread the key (kvctl get KEY -o json) and retry with its mod_revision",
	},
	{
		Matches: MatchesAny(client.ErrNotNumber),
		Status:  ExitConditionFailed,
		Advice:  "nothing was written: inspect the value with 'kvctl get', or reset it with 'kvctl put KEY 0'",
	},
	{
		Matches: MatchesAny(client.ErrOutOfBounds),
		Status:  ExitConditionFailed,
		Advice:  "nothing was written: inspect the counter with 'kvctl get'",
	},
	{
		Matches: IsErrorType[*scopeError],
		Status:  ExitConditionFailed,
		Advice:  "the lock was lost or released: stop any work that depends on it, or pass --unfenced to write without it",
	},
	{
		Matches: MatchesAny(client.ErrFenced),
		Status:  ExitConditionFailed,
		Advice:  "the lock was lost: stop any work that depends on it and reacquire it",
	},
	{
		Matches: MatchesAny(client.ErrLockHeld),
		Status:  ExitConditionFailed,
		Advice:  "use --wait to wait for it, or see 'kvctl lock show'",
	},
	{
		Matches: MatchesAny(client.ErrNotHeld),
		Status:  ExitConditionFailed,
		Advice:  "find the current holder with 'kvctl lock show'",
	},
	{
		Matches: MatchesAny(client.ErrLeaseNotFound),
		Status:  ExitNotFound,
		Advice:  "its keys were deleted: grant a new lease with 'kvctl lease grant'",
	},
	{Matches: IsErrorType[*StartError], Advice: "check that the command exists and is executable"},
	{Matches: MatchesAny(errInputUnread), Advice: "read the value from stdin, or discard it with 'cat >/dev/null'"},
	{
		Matches: MatchesAny(client.ErrTooManyKeys),
		Advice:  "nothing was changed: split the transaction, or use 'kvctl del --prefix P', which is not atomic",
	},

	{Matches: MatchesAny(client.ErrRefused), Status: ExitConditionFailed, Advice: "nothing was changed"},
	{Matches: MatchesAny(client.ErrQuota), Status: ExitConditionFailed, Advice: "nothing was written"},
	{Matches: MatchesAny(client.ErrLeaseLimit), Status: ExitConditionFailed, Advice: "nothing was changed: see 'kvctl lease list'"},

	// A key is missing, or a disk is full.
	{
		Matches: MatchesAny(client.ErrNotFound),
		Status:  ExitNotFound,
		Advice:  "list keys with 'kvctl range --keys-only --prefix P'; etcd, Consul and ZooKeeper keys need --keyspace",
	},
	{
		Matches: MatchesAny(syscall.ENOSPC),
		Command: "kvctl backup",
		Advice:  "free up disk space and rerun the command; a backup resumes where it left off",
	},
	{Matches: MatchesAny(syscall.ENOSPC), Advice: "free up disk space and rerun the command"},

	{
		Matches: IsErrorType[*unreadableContextsError],
		Advice:  "point KVCTL_CONFIG at another config file, or use --endpoints instead of a context",
	},
	{Matches: IsErrorType[*TargetError], Advice: "check --ca, --tls-dir, --token-file and 'kvctl context show'"},

	// A node returned an error.
	{
		Matches: MatchesAny(client.ErrRequestExpired),
		Status:  ExitOutcomeUnknown,
		Advice:  "the write may have been applied, but is no longer in flight: check before retrying",
	},
	{
		Matches: MatchesAny(client.ErrAnswerLost),
		Status:  ExitOutcomeUnknown,
		Advice:  "the write was applied: do not retry it",
	},
	{
		Matches:   IsErrorType[*client.CompactedError],
		Advice:    "read at revision %d or later",
		AdviceArg: OldestReadableRevision,
	},
	{Matches: MatchesAny(client.ErrRevisionAhead), Advice: "omit the revision to read the current state"},
	{Matches: MatchesAny(client.ErrConflict), Advice: "nothing was written: look for hot keys with 'kvctl top', or increase --timeout"},
	{Matches: MatchesAny(client.ErrVoid), Advice: "nothing was written: retry, or increase --timeout"},
	{
		Matches: MatchesAny(client.ErrOverloaded),
		Advice:  "retry later, or increase --timeout; if a disk is nearly full, delete keys or add disk space",
	},
	{
		Matches: MatchesAny(client.ErrKeyTooLarge, client.ErrKeyEmpty),
		Advice:  fmt.Sprintf("keys must be 1 to %d bytes long", client.MaxKeySize),
	},
	{Matches: MatchesAny(client.ErrValueTooLarge), Advice: "split the value across multiple keys"},
	{Matches: MatchesAny(client.ErrInvalid), Advice: "nothing was changed: fix the request and retry"},
	{
		Matches: IsErrorType[*fs.PathError],
		Command: "kvctl backup drill-folder",
		Advice:  "set TMPDIR to a directory that can hold the restored data",
	},
	{
		Matches: MatchesAny(fs.ErrPermission),
		Command: "kvctl backup",
		Advice:  "run as a user with access to that directory, or select a cluster with --cluster",
	},
	{Matches: isUnopenedFile, Advice: "check the file path and permissions, or use - for stdin or stdout"},
	{
		Matches: MatchesAny(client.ErrInternal),
		Advice:  "this is a bug in kvd: please report it with the output of 'kvctl debug zip'",
	},
	{Matches: MatchesAny(context.Canceled), Advice: "the command did not complete"},
	{Matches: MatchesAny(errStreamTimeout), Advice: "check the other end of the pipe, or increase --timeout"},

	// Authentication failed, or the node is not trusted.
	{
		Matches: MatchesAny(client.ErrUnauthenticated),
		Advice:  "ask an administrator for a token ('kvctl token add USER')",
	},
	{Matches: MatchesAny(client.ErrDenied), Advice: "check your permissions with 'kvctl whoami'"},
	{Matches: MatchesAny(client.ErrOnlySocket, client.ErrMixedClusters), Advice: "check --endpoints"},
	{
		Matches: MatchesAny(secure.ErrTLSRequired, secure.ErrTokenInClear),
		Advice:  "pass --ca FILE or --tls-dir DIR, or select a context",
	},
	{
		Matches: MatchesAny(secure.ErrPlaintext),
		Advice:  "omit --ca and --tls-dir, or choose another context (--context '' for none)",
	},
	{Matches: MatchesAny(secure.ErrUnknownCA), Advice: "specify this cluster's CA with --ca or --tls-dir"},
	{
		Matches: secure.IsPermanent,
		Advice:  "check the certificate's names and validity period with 'kvctl cert show'",
	},

	// No node responded in time.
	{
		Matches: func(err error) bool { return unreachableNode(err) != "" },
		Advice: "the cluster is reachable, but %s is down or not accessible at its advertised address (kvd --advertise-client); " +
			"shards remain available as long as they have a quorum: see 'kvctl check health'",
		AdviceArg: func(err error) any { return unreachableNode(err) },
	},
	{
		Matches: IsErrorType[*slowError],
		Advice: "the cluster is reachable, but the command timed out: " +
			"a shard may have lost quorum (see 'kvctl check health'), or --timeout may be too short",
	},
	{
		Matches: MatchesAny(client.ErrUnavailable, context.DeadlineExceeded),
		Advice:  "is kvd running? Check --endpoints, run 'kvctl check health', or increase --timeout",
	},
}

// outcomes returns the rows for all errors. The groups' rows come first, because their errors may wrap client errors.
func (p Program) outcomes() []Outcome {
	var rows []Outcome
	for _, g := range p.Groups {
		rows = append(rows, g.Outcomes...)
	}
	return append(rows, errorOutcomes...)
}

// ExitStatus returns the exit status for the error of a command.
func (p Program) ExitStatus(err error) int {
	if err == nil {
		return ExitOK
	}
	if e, ok := errors.AsType[*statusError](err); ok {
		return e.status
	}
	if IsErrorType[*UsageError](err) {
		return ExitUsage
	}

	for _, o := range p.outcomes() {
		if o.Command == "" && o.Matches(err) {
			return cmp.Or(o.Status, ExitFailed)
		}
	}
	return ExitFailed
}

// Advice returns advice for the error of a command, or an empty string.
func (p Program) Advice(command string, err error) string {
	if IsErrorType[*UsageError](err) {
		return fmt.Sprintf("see '%s --help'", command)
	}

	for _, o := range p.outcomes() {
		if !strings.HasPrefix(command, o.Command) || !o.Matches(err) {
			continue
		}
		if o.AdviceArg != nil {
			return fmt.Sprintf(o.Advice, o.AdviceArg(err))
		}
		return o.Advice
	}
	return ""
}

// MatchesAny returns a function that reports whether an error matches one of targets.
func MatchesAny(targets ...error) func(error) bool {
	return func(err error) bool { return IsAnyError(err, targets...) }
}

// IsAnyError reports whether an error is, or wraps, one of targets.
func IsAnyError(err error, targets ...error) bool {
	return slices.ContainsFunc(targets, func(target error) bool { return errors.Is(err, target) })
}

// IsErrorType reports whether err is, or wraps, an error of type E.
func IsErrorType[E error](err error) bool {
	_, ok := errors.AsType[E](err)
	return ok
}

// OldestReadableRevision returns the oldest revision that can still be read.
func OldestReadableRevision(err error) any {
	e, _ := errors.AsType[*client.CompactedError](err)
	return e.Oldest
}

func isUnopenedFile(err error) bool {
	e, ok := errors.AsType[*fs.PathError](err)
	return ok && (e.Op == "open" || e.Op == "read" || e.Op == "stat")
}

// unreachableNode returns the name of the node that did not respond, or an empty string if it is unknown.
func unreachableNode(err error) string {
	if e, ok := errors.AsType[*client.UnreachableError](err); ok {
		return e.Node
	}
	return ""
}
