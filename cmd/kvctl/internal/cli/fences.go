package cli

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
)

// fencesEnv passes the scope of locks on to the kvctl calls of a command. It lists CLUSTER:TOKEN:NAME for each lock, outermost
// first and separated by commas. The cluster ID and the name are escaped as in the query of a URL.
const fencesEnv = "KVD_FENCES"

// FencesVariable returns the entry of an environment that puts a subprocess into the lock scope of ctx.
func FencesVariable(ctx context.Context) string {
	var entries []string
	for _, f := range client.LockScopeOf(ctx).Fences() {
		entries = append(entries, fmt.Sprintf("%s:%d:%s", url.QueryEscape(f.Cluster), f.Token, url.QueryEscape(f.Lock)))
	}
	return fencesEnv + "=" + strings.Join(entries, ",")
}

// parseFences parses the value of fencesEnv.
func parseFences(text string) (fences []client.ClusterFence, _ error) {
	if text == "" {
		return nil, nil
	}
	for entry := range strings.SplitSeq(text, ",") {
		f, err := parseFence(entry)
		if err != nil {
			return nil, Usagef("%s: invalid entry %q: %w (pass the variable on unchanged, or ignore it with --unfenced)", fencesEnv, entry, err)
		}
		fences = append(fences, f)
	}
	return fences, nil
}

func parseFence(entry string) (client.ClusterFence, error) {
	fields := strings.Split(entry, ":")
	if len(fields) != 3 || fields[0] == "" || fields[2] == "" {
		return client.ClusterFence{}, errors.New("expected CLUSTER:TOKEN:NAME")
	}

	cluster, clusterErr := url.QueryUnescape(fields[0])
	token, tokenErr := ParseFencingToken(fields[1])
	name, nameErr := url.QueryUnescape(fields[2])
	return client.ClusterFence{Fence: client.Fence{Lock: name, Token: token}, Cluster: cluster}, errors.Join(clusterErr, tokenErr, nameErr)
}

// enterLockScope puts the command's context into the scope of the locks in the environment. Every request derives from that
// context, so the client fences every write.
func (a *App) enterLockScope(cmd *cobra.Command) error {
	if a.unfenced {
		delete(a.Env, fencesEnv) // also for subprocesses
	}
	fences, err := parseFences(a.Env[fencesEnv])
	if err != nil {
		return err
	}
	cmd.SetContext(client.WithFences(cmd.Context(), fences...))
	return nil
}

// scopeError is an ErrFenced of a command that runs under locks.
type scopeError struct {
	err    error
	fences []client.ClusterFence
}

func (e *scopeError) Error() string {
	locks := make([]string, len(e.fences))
	for i, f := range e.fences {
		locks[i] = "lock " + strconv.Quote(f.Lock)
	}
	return fmt.Sprintf("%v (the command runs under %s)", e.err, strings.Join(locks, " and "))
}

func (e *scopeError) Unwrap() error { return e.err }

// explainFences names the locks that have fenced a write without the user's asking. ctx is the command's context.
func explainFences(ctx context.Context, err error) error {
	if !errors.Is(err, client.ErrFenced) || client.LockScopeOf(ctx) == nil {
		return err
	}
	return &scopeError{err, client.LockScopeOf(ctx).Fences()}
}
