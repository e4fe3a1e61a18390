package access

import (
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// After a restore, each token still belongs to its user although the IDs of both clusters collide. An initial user does not
// revive the tokens of a disabled one.
func TestRestoreWithInitialUsers(t *testing.T) {
	now := time.Now()
	add := func(d *draft, name string, disabled bool) string {
		text, id, hash := NewToken()
		change := &kvdpb.UserChange{Name: name, Create: true, Disabled: &disabled, Token: &kvdpb.Token{Id: id, Hash: hash}}
		if err := d.changeUser(change); err != nil {
			t.Fatal(err)
		}
		return text
	}
	old := &draft{now: now, updated: Records{State: new(kvdpb.AccessState)}}
	fresh := &draft{now: now, updated: Records{State: &kvdpb.AccessState{AwaitingRestore: true}}}
	owners := map[string]string{
		add(old, "app", false):    "app",
		add(old, "root", true):    "",
		add(fresh, "root", false): "root",
		add(fresh, "new", false):  "new",
		add(fresh, "app", false):  "app",
	}

	for range 2 {
		if err := fresh.restore(old.updated.Backup()); err != nil {
			t.Fatal(err)
		}
		for token, want := range owners {
			got := ""
			if user, _, err := NewRules(fresh.updated).UserByToken(token, now); err == nil {
				got = user.Name
			}
			if got != want {
				t.Errorf("got user %q, want %q", got, want)
			}
		}
	}
}
