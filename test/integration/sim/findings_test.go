package sim

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/server/gateway/web/diagnostics"
)

// diagnose returns the diagnosis that a client gets, and the lines of one of its findings.
func diagnose(t *testing.T, cl *client.Client, alert string) (whole, finding string) {
	t.Helper()
	health, err := cl.Admin().Health(t.Context())
	noError(t, err)
	state := diagnostics.Cluster{Health: health}
	state.ReadDetails(t.Context(), cl.Admin(), time.Second)

	d := diagnostics.Diagnose(&state)
	for _, f := range d.Findings {
		if f.Alert == alert {
			finding = strings.Join(f.Affected, "\n")
		}
	}
	return fmt.Sprint(d), finding
}

// TestExpiringTokenIsAFinding: every viewer learns that a token expires soon, but only an administrator learns which one, and
// only while authentication is enabled.
func TestExpiringTokenIsAFinding(t *testing.T) {
	withSettledCluster(t, Config{Shards: 1}, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		const alert = "KvdTokenExpires"
		ctx := t.Context()
		admin := c.EnableAccessControl(timeoutContext(t, recoverTimeout))
		operator := newUser(t, c, admin, "ops", client.Permission{Kind: "operate"})
		write, err := admin.Put(ctx, "key", nil)
		noError(t, err)
		expiry := client.TimeOf(write.Revision).Add(30 * time.Second) // the nodes' clocks differ from the test's
		made, err := admin.Admin().UpdateUser(ctx, client.UserChange{Name: "payroll", Create: true, Token: &client.NewToken{Ends: expiry}})
		noError(t, err)
		if _, got := diagnose(t, admin, alert); got != "" {
			t.Errorf("got %q for a new token, want no finding", got)
		}

		time.Sleep(21 * time.Second)
		if _, got := diagnose(t, admin, alert); !strings.HasPrefix(got, "n1 n2 n3: token "+made.TokenID+" of user payroll expires at ") {
			t.Errorf("the administrator got %q, want the token and its user", got)
		}
		if got := c.Metric("n2", "kvd_tokens_expiring", ""); got != 1 {
			t.Errorf("kvd_tokens_expiring is %v, want 1", got)
		}

		wantOnlyCount := func(caller string, cl *client.Client) {
			whole, got := diagnose(t, cl, alert)
			if !strings.Contains(got, "a token expires soon") {
				t.Errorf("%s got %q, want the finding", caller, got)
			}
			if strings.Contains(whole, made.TokenID) || strings.Contains(whole, "payroll") {
				t.Errorf("the diagnosis reveals the token or its user to %s: %s", caller, whole)
			}
		}
		wantOnlyCount("the operator", operator)
		_, err = admin.Admin().SetAccessMode(ctx, client.AccessOff)
		noError(t, err)
		wantOnlyCount("an unauthenticated client", c.Connect("stranger", client.Config{}))

		_, err = admin.Admin().RevokeToken(ctx, made.TokenID)
		noError(t, err)
		if _, got := diagnose(t, admin, alert); got != "" {
			t.Errorf("got %q after the revocation, want no finding", got)
		}
	})
}

// TestLeaseFindingHidesUser: a viewer learns that a user has reached a lease limit, but not which user.
func TestLeaseFindingHidesUser(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1}, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		admin := c.EnableAccessControl(timeoutContext(t, recoverTimeout))
		greedy := newUser(t, c, admin, "greedy", client.Permission{Kind: "write"})
		viewer := newUser(t, c, admin, "viewer", client.Permission{Kind: "view"})
		shrinkBudgets(c)
		repeatUntilLimit(t, func(int) error {
			_, err := greedy.Grant(t.Context(), time.Hour)
			return err
		})

		if _, got := diagnose(t, admin, "KvdLeaseLimit"); !strings.Contains(got, "user greedy's share") {
			t.Errorf("the administrator got %q, want the user", got)
		}
		whole, got := diagnose(t, viewer, "KvdLeaseLimit")
		if !strings.Contains(got, "a user's share") {
			t.Errorf("the viewer got %q, want the finding", got)
		}
		if strings.Contains(whole, "greedy") {
			t.Errorf("the diagnosis reveals the user to a viewer: %s", whole)
		}
	})
}

// TestDowntime: the duration of an outage does not depend on a quorum or on which node leads. Once no witness is left, it is a lower bound.
func TestDowntime(t *testing.T) {
	withSettledCluster(t, Config{Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		want := func(lines string) {
			t.Helper()
			if _, got := diagnose(t, cl, "KvdNodeDown"); got != lines {
				t.Errorf("got %q, want %q", got, lines)
			}
		}

		c.Crash("n3")
		time.Sleep(time.Minute)
		c.Crash("n2")
		time.Sleep(130 * time.Second)
		want("n2: unreachable for 2 minutes\nn3: unreachable for 3 minutes")

		c.StartNode("n2")
		time.Sleep(7 * time.Second)
		want("n3: unreachable for 3 minutes")

		c.Crash("n1")
		c.StartNode("n1")
		time.Sleep(2 * time.Minute)
		want("n3: unreachable for at least 2 minutes")
	})
}

// TestQueueFindingNames: a finding names only the queues that the caller may read, also after a failover.
func TestQueueFindingNames(t *testing.T) {
	withSettledCluster(t, Config{}, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		ctx := t.Context()
		admin := c.EnableAccessControl(timeoutContext(t, recoverTimeout))
		shop := newUser(t, c, admin, "shop", client.Permission{Kind: "view"}, client.Permission{Kind: "read", Prefix: concurrency.QueuePrefix("mail")})
		session, err := concurrency.NewSession(admin)
		noError(t, err)
		for _, name := range []string{"mail", "payroll"} {
			queue := session.Queue(name, concurrency.MaxAttempts(1))
			noError(t, queue.Push(ctx, nil))
			message, err := queue.Pop(ctx)
			noError(t, err)
			noError(t, queue.Nack(ctx, message.ID))
		}
		noError(t, session.Close(ctx))

		for _, node := range c.Names() {
			c.Crash(node)
			time.Sleep(20 * time.Second)
			if _, got := diagnose(t, admin, "KvdDeadLetters"); got != "queue mail: 1 dead letter\nqueue payroll: 1 dead letter" {
				t.Errorf("without %s, the administrator got %q, want both queues", node, got)
			}
			whole, got := diagnose(t, shop, "KvdDeadLetters")
			if got != "queue mail: 1 dead letter\nother queues: 1 dead letter" || strings.Contains(whole, "payroll") {
				t.Errorf("without %s, the user got %s, want the name of only its own queue", node, whole)
			}
			c.StartNode(node)
			c.WaitReady(recoverTimeout, node)
		}
	})
}
