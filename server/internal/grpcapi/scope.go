package grpcapi

import (
	"context"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/reserved"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/server/internal/authz"
)

// Every range of a request passes through this file, which decides whether it includes reserved keys; see package reserved.
// Slot moves, digests and the other readers inside a node use the store directly, and see all keys.

// scopeRule resolves the scopes of one request's ranges.
type scopeRule struct {
	ctx     context.Context //nolint:containedctx // scoped to the request
	enabled bool            // the cluster has level.Scopes. Before that, reads must agree with the compares that validate them.
}

func (s *service) scopeRule(ctx context.Context) scopeRule {
	return scopeRule{ctx: ctx, enabled: s.shardNode.Map().FeatureLevel >= level.Scopes}
}

// isUnawareClient reports whether a Go client has left a scope unspecified. If the range may contain reserved keys, that client is
// from 1.4 or earlier. It may be making a backup or a mirror, whose reads look like any others.
func (r scopeRule) isUnawareClient(scope kvdpb.Scope) bool {
	return scope == kvdpb.Scope_SCOPE_UNSPECIFIED && authz.MetadataValue(r.ctx, authz.ClientVersionKey) != ""
}

// readSkips reports whether a read, a watch or a compare excludes reserved keys.
func (r scopeRule) readSkips(start, end []byte, scope kvdpb.Scope) bool {
	return r.skips(start, end, scope) && !r.isUnawareClient(scope)
}

func (r scopeRule) skips(start, end []byte, scope kvdpb.Scope) bool {
	if !r.enabled || scope == kvdpb.Scope_SCOPE_ALL_KEYS {
		return false
	}
	return scope == kvdpb.Scope_SCOPE_USER_KEYS || reserved.Hidden(start, end)
}

// deleteSkips reports whether a delete excludes reserved keys. It rejects one that has no bound and does not name all keys,
// which is what an empty prefix turns into.
func (r scopeRule) deleteSkips(start, end []byte, scope kvdpb.Scope) (bool, error) {
	if r.enabled && len(start)+len(end) == 0 && scope != kvdpb.Scope_SCOPE_ALL_KEYS {
		return false, apierr.Errorf(kvdpb.Reason_REASON_INVALID,
			"the delete has an empty prefix or no bounds: name the keys, or request the deletion of all keys explicitly")
	}
	return r.skips(start, end, scope), nil
}

// scopeOfDelete reports whether a DeleteRange request excludes reserved keys.
func (s *service) scopeOfDelete(ctx context.Context, req *kvdpb.DeleteRangeRequest) (skipReserved bool, err error) {
	if req.Scope != kvdpb.Scope_SCOPE_UNSPECIFIED || req.UpToRevision != 0 {
		if err := s.requireLevel(req.Header, level.Scopes, "the scope or revision of a range delete"); err != nil {
			return false, err
		}
	}
	rule := s.scopeRule(ctx)
	if rule.isDeleteAll(req) {
		return false, nil
	}
	return rule.deleteSkips(req.Start, req.End, req.Scope)
}

// requireLevel returns an error if the cluster is below the level of a feature.
func (s *service) requireLevel(h *kvdpb.Header, featureLevel uint32, feature string) error {
	m := s.shardNode.Map()
	switch {
	case m.FeatureLevel >= featureLevel:
		return nil
	case h.GetEpoch() > m.Epoch:
		return apierr.Errorf(kvdpb.Reason_REASON_UNAVAILABLE,
			"this node has not received the latest feature level yet: retry the request")
	}
	return apierr.Errorf(kvdpb.Reason_REASON_REFUSED,
		"the cluster's feature level does not support %s: run `kvctl upgrade finish` first", feature)
}

// checkScopeLevel rejects a transaction that names a scope, but was converted below level.Scopes.
func (s *service) checkScopeLevel(t *txn) error {
	if !t.namesScope || t.scopes.enabled {
		return nil
	}
	if err := s.requireLevel(t.req.Header, level.Scopes, "the scope of a range"); err != nil {
		return err
	}
	return apierr.Errorf(kvdpb.Reason_REASON_UNAVAILABLE, "the feature level has just changed: retry the request")
}

// resolveScope replaces the scope of one of the transaction's ranges with its resolved form.
func (t *txn) resolveScope(scope *kvdpb.Scope, skipReserved bool) {
	t.namesScope = t.namesScope || *scope != kvdpb.Scope_SCOPE_UNSPECIFIED
	*scope = resolvedScope(skipReserved)
}

// isDeleteAll reports whether a request is a Go client's DeleteAll without a scope. Its other deletes always have a bound.
func (r scopeRule) isDeleteAll(req *kvdpb.DeleteRangeRequest) bool {
	return len(req.Start)+len(req.End) == 0 && r.isUnawareClient(req.Scope)
}

// resolvedScope returns the scope with which a range goes on to other shards and to watches. They exclude reserved keys only with
// SCOPE_USER_KEYS, and nodes below level.Scopes receive no scope.
func resolvedScope(skipReserved bool) kvdpb.Scope {
	if skipReserved {
		return kvdpb.Scope_SCOPE_USER_KEYS
	}
	return kvdpb.Scope_SCOPE_UNSPECIFIED
}
