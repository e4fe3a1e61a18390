package sim

import (
	"testing"
	"testing/synctest"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/mirror"
	"github.com/kvd-io/kvd/proto/level"
)

// withSeededStandby runs a test with a source that has the user cart and a quota on shop/, and a target that has restored them. The
// mirror has not started. Its token belongs to an administrator in both clusters.
func withSeededStandby(t *testing.T, test func(m *runningMirror)) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		east, _ := startAtLevel(t, level.Newest)
		west, _ := startAtLevel(t, level.Newest)
		token := east.enableAuthentication(ctx)
		from := east.Connect("mirror", client.Config{Token: token})
		newUser(t, east, from, "cart", client.Permission{Kind: "read"})
		setKeyQuota(t, from, "shop/", 100)
		backup, err := from.Admin().BackupAccess(ctx)
		noError(t, err)
		noError(t, seedAccess(ctx, west, backup))

		m := &runningMirror{t: t, source: from, target: west.Connect("mirror", client.Config{Token: token}), stop: func() {}}
		defer func() { m.stop() }()
		test(m)
	})
}

func setKeyQuota(t *testing.T, c *client.Client, prefix string, keys uint64) {
	t.Helper()
	noError(t, errorOf(c.Admin().SetQuota(t.Context(), client.QuotaChange{Prefix: prefix, Keys: &keys})))
}

func accessOf(t *testing.T, c *client.Client) string {
	t.Helper()
	backup, err := c.Admin().BackupAccess(t.Context())
	noError(t, err)
	return string(backup)
}

// awaitSameAccess starts the mirror, and checks that it makes the target's users and quotas equal to the source's.
func (m *runningMirror) awaitSameAccess() {
	m.t.Helper()
	m.start()
	if st := m.awaitCopied(0); !st.Access || len(st.AccessDiffers) > 0 {
		m.t.Errorf("got the status %+v, want equal users and quotas", st)
	}
}

// A first mirror changes nothing in a target that has a user, role, token or quota of its own, unless it may replace them.
func TestMirrorSparesOwnAccess(t *testing.T) {
	updateUser := func(change client.UserChange) func(*testing.T, *client.Client) {
		return func(t *testing.T, c *client.Client) { noError(t, errorOf(c.Admin().UpdateUser(t.Context(), change))) }
	}
	for record, change := range map[string]func(*testing.T, *client.Client){
		"quota on tenant/": func(t *testing.T, c *client.Client) { setKeyQuota(t, c, "tenant/", 5) },
		"quota on shop/":   func(t *testing.T, c *client.Client) { setKeyQuota(t, c, "shop/", 5) },
		"user kim":         updateUser(client.UserChange{Name: "kim", Create: true}),
		"user cart":        updateUser(client.UserChange{Name: "cart", AddRoles: []string{"view"}}),
		"role cart": func(t *testing.T, c *client.Client) {
			noError(t, errorOf(c.Admin().UpdateRole(t.Context(), client.RoleChange{Name: "cart", Grant: []client.Permission{{Kind: "view"}}})))
		},
		"of cart": func(t *testing.T, c *client.Client) {
			noError(t, errorOf(c.Admin().CreateToken(t.Context(), "cart", client.NewToken{})))
		},
	} {
		t.Run(record, func(t *testing.T) {
			withSeededStandby(t, func(m *runningMirror) {
				t := m.t
				change(t, m.target)
				before := accessOf(t, m.target)
				m.start()
				m.awaitRejectionWithoutChange(m.target, nil /* want */)
				_, err := m.reportsAndError()
				wantTexts(t, err.Error(), record, "--replace", "--access=false")
				if after := accessOf(t, m.target); after != before {
					t.Errorf("the target has %s, want %s", after, before)
				}

				m.options.AllowReplace = true
				m.awaitSameAccess()
			})
		})
	}
}

// Without authentication, a target keeps its quotas too, and a mirror that leaves them alone needs no consent.
func TestMirrorSparesQuotaOfOpenTarget(t *testing.T) {
	withSlowMirror(t, level.Newest, func(t *testing.T, to *client.Client, m *runningMirror) {
		setKeyQuota(t, to, "tenant/", 5)
		m.start()
		m.awaitRejectionWithoutChange(to, nil /* want */)

		m.options = mirror.Options{Access: new(false)}
		m.start()
		m.awaitCopied(0)
		if quotas, err := to.Admin().Quotas(t.Context()); len(quotas) != 1 {
			t.Errorf("the target has the quotas %+v (%v), want its own", quotas, err)
		}
	})
}

// Records that equal the source's, or that come from a backup which the source has outdated, are not the target's own.
func TestMirrorUpdatesRestoredAccess(t *testing.T) {
	t.Run("outdated", func(t *testing.T) {
		withSeededStandby(t, func(m *runningMirror) {
			setKeyQuota(m.t, m.source, "shop/", 5)
			noError(m.t, errorOf(m.source.Admin().DeleteUser(m.t.Context(), "cart")))
			m.awaitSameAccess()
		})
	})
	t.Run("equal", func(t *testing.T) {
		withSeededStandby(t, func(m *runningMirror) {
			setKeyQuota(m.t, m.source, "tenant/", 5)
			setKeyQuota(m.t, m.target, "tenant/", 5)
			m.awaitSameAccess()
		})
	})
}

// A standby that is set up as in the manual needs no consent to lose the users of its bootstrap.
func TestMirrorReplacesInitialUsers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		east, _ := startAtLevel(t, level.Newest)
		token := east.enableAuthentication(ctx)
		from := east.Connect("mirror", client.Config{Token: token})

		cfg := Config{Nodes: 1, Shards: 1}
		initialToken := withInitialUsers(t, &cfg, false /* awaitRestore */)
		west := Start(t, cfg)
		defer west.Close()
		west.Token = initialToken
		west.WaitReady(recoverTimeout, "n1")
		noError(t, errorOf(archive.RestoreAccess(ctx, west.Connect("operator", client.Config{}), []byte(accessOf(t, from)))))

		m := &runningMirror{t: t, source: from, target: west.Connect("mirror", client.Config{Token: token})}
		defer func() { m.stop() }()
		m.awaitSameAccess()
	})
}
