package client_test

import (
	"cmp"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestRawPrefixes: a grant or quota whose prefix probably matches other keys than intended has to be requested explicitly.
// A revocation need not.
func TestRawPrefixes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := sim.Start(t, sim.Config{Nodes: 1, Shards: 1})
		defer c.Close()
		c.WaitReady(time.Minute, c.Names()...)
		admin := c.EnableAccessControl(t.Context()).Admin()

		for prefix, cause := range map[string]string{
			"":                            "matches all keys",
			"tenant1":                     "also matches tenant10/",
			"app":                         "also matches apps/",
			"app/*":                       "literal *",
			"{consul/dc1}kapp":            "also matches",
			"app/":                        "",
			"app-":                        "",
			"queue/{shop}":                "",
			"{consul/dc1}e":               "",
			"{zookeeper/default}n/app/db": "",
		} {
			permissions := []client.Permission{{Kind: "read", Prefix: prefix}}
			role := client.RoleChange{Name: "app", Grant: permissions}
			// No quota covers all keys.
			quota := client.QuotaChange{Prefix: cmp.Or(prefix, "app"), Keys: new(uint64(1000))}
			_, roleErr := admin.UpdateRole(t.Context(), role)
			if cause == "" {
				if roleErr != nil {
					t.Errorf("grant on %q: %v", prefix, roleErr)
				}
				continue
			}

			_, quotaErr := admin.SetQuota(t.Context(), quota)
			if !errors.Is(quotaErr, client.ErrInvalid) {
				t.Errorf("quota on %q: got %v, want ErrInvalid", quota.Prefix, quotaErr)
			}
			if !errors.Is(roleErr, client.ErrInvalid) || !strings.Contains(roleErr.Error(), cause) {
				t.Errorf("grant on %q: got %v, want ErrInvalid with %q", prefix, roleErr, cause)
			}
			revocation := client.RoleChange{Name: "app", Revoke: permissions}
			if _, err := admin.UpdateRole(t.Context(), revocation); !errors.Is(err, client.ErrRefused) {
				t.Errorf("%q: the revocation returned %v, want ErrRefused, because nothing was granted", prefix, err)
			}

			role.RawPrefixes, quota.RawPrefix = true, true
			_, roleErr = admin.UpdateRole(t.Context(), role)
			_, quotaErr = admin.SetQuota(t.Context(), quota)
			_, revokeErr := admin.UpdateRole(t.Context(), revocation)
			if err := errors.Join(roleErr, quotaErr, revokeErr); err != nil {
				t.Errorf("raw prefix %q: %v", prefix, err)
			}
		}
	})
}
