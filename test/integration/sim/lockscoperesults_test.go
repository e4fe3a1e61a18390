package sim

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/client"
)

// TestScopeNeedsNoPermission: each writing call has the same effect under a lock as without one, whatever its user may do.
func TestScopeNeedsNoPermission(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 2, ClusterKeyFile: gatewayClusterKey(t)}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, m *client.Map) {
		admin := c.EnableAccessControl(t.Context())
		adminSession := openSession(t, admin)
		defer adminSession.Close(t.Context())
		tag := tagOnShard(m, 1)

		for _, user := range []string{"create", "write", "read-create", "read-write"} {
			grants := []client.Permission{{Kind: "lock", Prefix: tagOnShard(m, 2)}}
			for kind := range strings.SplitSeq(user, "-") {
				grants = append(grants, client.Permission{Kind: kind, Prefix: tag}, client.Permission{Kind: kind, Prefix: "queue/" + tag})
			}
			cl := c.Connect(user, client.Config{Token: tokenWithGrants(t, admin, user, grants...)})
			session := openSession(t, cl)
			defer session.Close(t.Context())
			scoped, _ := enterScope(t.Context(), t, cl, tagOnShard(m, 2)+user)

			for name, call := range writingCalls {
				effect := func(ctx context.Context, step string) string {
					prepared := newScopeLab(t, admin, adminSession, fmt.Sprint(tag, user, name, step))
					l := *prepared
					l.cl = cl
					l.session = session
					l.queue = session.Queue(prepared.queue.Name())
					before := prepared.state(t)
					err := call(ctx, &l)
					return fmt.Sprintf("success %v, denied %v, condition failed %v, changes %v",
						err == nil, errors.Is(err, client.ErrDenied), errors.Is(err, client.ErrConditionFailed), !maps.Equal(prepared.state(t), before))
				}
				if got, want := effect(scoped, "/held/"), effect(t.Context(), "/free/"); got != want {
					t.Errorf("%s as %s: got %s under the lock, want %s", name, user, got, want)
				}
			}
		}
	})
}
