package cli

import (
	"errors"
	"io/fs"
	"strings"
	"syscall"
	"testing"

	"github.com/kvd-io/kvd/client"
)

// TestAdviceForErrors: errors get the right advice.
func TestAdviceForErrors(t *testing.T) {
	missing := errors.New("no such file")
	for _, c := range []struct {
		err         error
		want, never string
	}{
		{&client.ConditionError{Revision: 7}, "retry with its mod_revision", "choose another"},
		{&fs.PathError{Op: "open", Path: "f", Err: missing}, "check the file path", ""},
		{&fs.PathError{Op: "read", Path: "f", Err: missing}, "check the file path", ""},
		{&fs.PathError{Op: "write", Path: "/dev/stdout", Err: missing}, "", "check the file path"},
		{client.ErrUnavailable, "--endpoints", ""},
		{&slowError{errors.Join(&client.ConflictError{Key: "k"}, client.ErrUnavailable)}, "kvctl top", "lost quorum"},
		{&slowError{&client.UnreachableError{Node: "n2", Addr: "10.0.0.2:7400"}}, "--advertise-client", "lost quorum"},
	} {
		got := program.Advice("kvctl put", c.err)
		if !strings.Contains(got, c.want) || (c.never != "" && strings.Contains(got, c.never)) {
			t.Errorf("%v: advice is %q", c.err, got)
		}
	}

	full := &fs.PathError{Op: "write", Path: "f", Err: syscall.ENOSPC}
	for command, resumable := range map[string]bool{"kvctl backup create": true, "kvctl export": false} {
		if got := program.Advice(command, full); !strings.Contains(got, "free up disk space") || strings.Contains(got, "backup") != resumable {
			t.Errorf("%s on a full disk: advice is %q", command, got)
		}
	}
}
