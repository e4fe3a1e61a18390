package shard

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/access"
)

// permissionsTimeout limits how long a request waits for newer permissions that the node does not have yet.
const permissionsTimeout = 2 * time.Second

// noRules are the permissions of a cluster in which they have never been changed.
var noRules = access.NewRules(access.Records{})

// permissions holds the node's access rules, and tracks the newest revision seen on other nodes. The zero value is ready
// for use.
type permissions struct {
	rules   atomic.Pointer[access.Rules] // newest local rules; nil means noRules
	heard   atomic.Uint64                // newest revision that another node uses
	changed notify.Signal                // signals a change of rules or heard
	// hasClusterPermissions is set once the node has the cluster's permissions. Before that, their absence means nothing.
	hasClusterPermissions atomic.Bool
	// lostRevision is the revision that the node used before it lost the meta shard's data file. It is set only at startup.
	lostRevision uint64

	updating sync.Mutex // held by update

	mu     sync.Mutex // guards source, and changes of heard
	source string     // the last node that had the newest permissions
}

// current returns the newest permissions that the node has.
func (r *permissions) current() *access.Rules {
	if rules := r.rules.Load(); rules != nil {
		return rules
	}
	return noRules
}

// currentIfNewest returns the node's permissions, or nil if other nodes have newer ones.
func (r *permissions) currentIfNewest() *access.Rules {
	if rules := r.current(); r.heard.Load() <= rules.Revision() {
		return rules
	}
	return nil
}

// newestRevision returns the newest revision of permissions that any node is known to have.
func (r *permissions) newestRevision() uint64 { return max(r.heard.Load(), r.Revision()) }

// update replaces the node's permissions if records are newer. A replica that replays its log from the beginning passes
// through all older ones.
func (r *permissions) update(records access.Records) {
	r.updating.Lock()
	defer r.updating.Unlock()
	if records.Revision <= r.Revision() {
		return
	}
	r.rules.Store(access.NewRules(records))
	r.changed.Notify()
}

// Revision implements transport.Permissions.
func (r *permissions) Revision() uint64 { return r.current().Revision() }

// ObserveRevision implements transport.Permissions. From now on the node authorizes no request by older permissions.
func (r *permissions) ObserveRevision(node string, revision uint64) {
	if revision <= r.Revision() {
		return
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	if revision >= r.heard.Load() {
		r.source = node
	}
	if revision > r.heard.Load() {
		r.heard.Store(revision)
		r.changed.Notify()
	}
}

// missingRevision returns the revision of the permissions that the node still needs, and a node to fetch them from. The
// revision is 0 if the node is up to date.
func (r *permissions) missingRevision() (revision uint64, source string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.currentIfNewest() != nil {
		return 0, ""
	}
	return r.heard.Load(), r.source
}

// Access returns the newest permissions that any node is known to have. If this node does not have them yet, it waits,
// and fails with ErrOldAccess after a while.
func (n *Node) Access(ctx context.Context) (*access.Rules, error) {
	if rules := n.permissions.currentIfNewest(); rules != nil {
		return rules, nil
	}

	ctx, cancel := context.WithTimeoutCause(ctx, permissionsTimeout, ErrOldAccess)
	defer cancel()
	for {
		changed := n.permissions.changed.Wait()
		if rules := n.permissions.currentIfNewest(); rules != nil {
			return rules, nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return nil, fmt.Errorf("wait for newer permissions: %w", context.Cause(ctx))
		}
	}
}

// KnownAccess returns the permissions that the node has, even if other nodes have newer ones. It is for operations that
// have to work while the node cannot get the newer ones, such as a recovery. A node that has lost its permissions allows
// nothing until they are back.
func (n *Node) KnownAccess() *access.Rules {
	if rules := n.permissions.current(); rules.Revision() >= n.permissions.lostRevision {
		return rules
	}
	return access.Pending
}

// AccessChanged returns a channel that is closed when Access may return something else. Call it before Access.
func (n *Node) AccessChanged() <-chan struct{} { return n.permissions.changed.Wait() }

// AllowsPlaintext reports whether the node accepts and opens connections without TLS. A node without certificates always
// does. A node with certificates does while the cluster allows it, as recorded in the meta shard or reported by the
// node that has let this one in.
func (n *Node) AllowsPlaintext() bool {
	if n.cfg.Certificates == nil {
		return true
	}
	return n.permissions.hasClusterPermissions.Load() && n.permissions.current().TLS() == kvdpb.AccessState_TLS_ALLOW
}
