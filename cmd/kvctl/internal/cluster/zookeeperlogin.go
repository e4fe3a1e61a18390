package cluster

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync"

	"github.com/go-zookeeper/zk"

	"github.com/kvd-io/kvd/client/contexts"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

// A znode's ACL may forbid creating its children or setting its counters, so a copy adds an entry for itself until it has finished
// the znode. That entry names a random login, which gives no other client any access. A rerun needs the same login, so it is kept
// in a file next to the contexts.

const (
	copyLoginFile = "zookeeper-copy.logins"
	copyLoginUser = "kvctl-copy"
)

// errNoCopyIdentity means that no ACL entry could allow the copy alone to write a znode.
var errNoCopyIdentity = errors.New("copying protected znodes requires credentials for the destination: pass --to-logins")

// copierACL returns an ACL that grants all permissions to the copy, and none to other clients.
type copierACL func() ([]zk.ACL, error)

// openTarget is openTree for the destination of a copy.
func openTarget(ctx context.Context, a *cli.App, address, logins string) (*zkTree, copierACL, error) {
	tree, err := openTree(ctx, a, address, logins)
	if err != nil {
		return nil, nil, err
	}

	own, save := loadCopyLogins(a)
	err = tree.addLogins(own)
	if errors.Is(err, zk.ErrAuthFailed) {
		// kvd with authentication accepts only its own users, and has closed the connection.
		tree.Close()
		tree, err = openTree(ctx, a, address, logins)
		return tree, func() ([]zk.ACL, error) { return zk.AuthACL(zk.PermAll), nil }, err
	}
	if err != nil {
		tree.Close()
		return nil, nil, err
	}

	return tree, sync.OnceValues(func() ([]zk.ACL, error) {
		err := save()
		switch {
		case err == nil:
			user, password, _ := strings.Cut(own[0], ":")
			return zk.DigestACL(zk.PermAll, user, password), nil
		case logins != "":
			return zk.AuthACL(zk.PermAll), nil
		}
		return nil, fmt.Errorf("%w, or let kvctl store its own: %w", errNoCopyIdentity, err)
	}), nil
}

// loadCopyLogins returns the logins of earlier copies, or else a new one. save must succeed before an ACL refers to them.
func loadCopyLogins(a *cli.App) (logins []string, save func() error) {
	created := []string{copyLoginUser + ":" + rand.Text()}
	path, err := contexts.Path(func(name string) string { return a.Env[name] })
	if err != nil {
		return created, func() error { return err }
	}

	path = filepath.Join(filepath.Dir(path), copyLoginFile)
	logins, err = readLogins(path)
	switch {
	case err == nil:
		return logins, func() error { return nil }
	case errors.Is(err, fs.ErrNotExist):
		return created, func() error { return appendLogin(path, created[0]) }
	default:
		return created, func() error { return err }
	}
}

// appendLogin adds a login to a file. Concurrent copies may each have created one.
func appendLogin(path, login string) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return err
	}
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		return err
	}
	_, err = f.WriteString(login + "\n")
	return errors.Join(err, f.Sync(), f.Close())
}
