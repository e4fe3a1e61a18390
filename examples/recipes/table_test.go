package main

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server/kvdtest"
)

type user struct{ Email, City, Name, First string }

var users = table[user]{
	name:    "users",
	unique:  map[string]func(user) string{"email": func(u user) string { return u.Email }},
	indexes: map[string]func(user) string{"city": func(u user) string { return u.City }},
}

func setUsers(t *testing.T, c *client.Client, tbl table[user], tenant string, records map[string]*user) error {
	_, err := c.Transact(t.Context(), func(tx *client.Tx) error { return tbl.set(tx, tenant, records) })
	return err
}

// auditTable checks that the cluster has exactly the index entries of the tenants' records, and returns those records by key.
func auditTable(t *testing.T, c *client.Client, tbl table[user], tenants ...string) map[string]user {
	t.Helper()
	var records map[string]user
	var got, want map[string]string
	_, err := c.Transact(t.Context(), func(tx *client.Tx) error {
		records, got, want = map[string]user{}, map[string]string{}, map[string]string{}
		for kv, err := range tx.Range() {
			if err != nil {
				return err
			}
			i := slices.IndexFunc(tenants, func(tenant string) bool { return strings.HasPrefix(kv.Key, tbl.prefix(tenant)) })
			if i < 0 {
				got[kv.Key] = string(kv.Value)
				continue
			}
			id := strings.TrimPrefix(kv.Key, tbl.prefix(tenants[i]))
			found, err := tbl.get(tx, tenants[i], id)
			if err != nil {
				return err
			}
			records[kv.Key] = *found[id]
			for _, key := range tbl.entries(tenants[i], id, found[id]) {
				want[key] += kv.Key // a value that two records have matches no entry
			}
		}
		return nil
	})
	if err != nil || !maps.Equal(got, want) {
		t.Fatalf("got the index entries %q (%v), want %q", got, err, want)
	}
	return records
}

// TestTableUniqueIndex: one record of all tenants has a value, which it can pass on, and which its deletion frees.
func TestTableUniqueIndex(t *testing.T) {
	c := kvdtest.Start(t, kvdtest.Shards(2)).Client()
	for i, step := range []struct {
		tenant  string
		records map[string]*user
		want    error
	}{
		{"a", map[string]*user{"1": {Email: "x"}, "2": {Email: "y"}, "3": {}, "4": {}}, nil},
		{"a", map[string]*user{"5": {Email: "x"}}, errDuplicate},
		{"a}/b", map[string]*user{"1": {Email: "x"}}, errDuplicate},
		{"a}/b", map[string]*user{"1": {Email: "z"}, "2": {Email: "z"}}, errDuplicate},
		{"a", map[string]*user{"1": {Email: "y", Name: "swapped"}, "2": {Email: "x"}}, nil},
		{"a", map[string]*user{"2": nil}, nil},
		{"a}/b", map[string]*user{"1": {Email: "x"}}, nil},
	} {
		if err := setUsers(t, c, users, step.tenant, step.records); !errors.Is(err, step.want) {
			t.Fatalf("step %d: got %v, want %v", i+1, err, step.want)
		}
		auditTable(t, c, users, "a", "a}/b")
	}

	var found user
	_, err := c.Transact(t.Context(), func(tx *client.Tx) (err error) {
		found, err = users.find(tx, "email", "y")
		return err
	})
	if err != nil || found.Name != "swapped" {
		t.Errorf("found %+v (%v), want the record that has swapped its email", found, err)
	}

	var claims sync.WaitGroup
	for i := range 8 {
		claims.Go(func() {
			if err := setUsers(t, c, users, "a", map[string]*user{fmt.Sprint("rival", i): {Email: "wanted"}}); err != nil && !errors.Is(err, errDuplicate) {
				t.Error(err)
			}
		})
	}
	claims.Wait()
	if got := auditTable(t, c, users, "a", "a}/b"); len(got) != 5 {
		t.Errorf("got the records %v, want 4 and one of the rivals", got)
	}
}

// TestTablePages: the pages have each record with the value once, and none of another value or tenant.
func TestTablePages(t *testing.T) {
	c := kvdtest.Start(t).Client()
	records := map[string]*user{"other": {City: "Rome/East", Name: "other"}}
	want := []string{"", "1", "1\x00", "2", "3"}
	for _, id := range want {
		records[id] = &user{City: "Rome", Name: id}
	}
	if err := errors.Join(setUsers(t, c, users, "a", records), setUsers(t, c, users, "b", records)); err != nil {
		t.Fatal(err)
	}

	for _, limit := range []int{1, 2, 5, 6} {
		var got []string
		for cursor, more := "", true; more; more = cursor != "" {
			page, next, err := users.page(t.Context(), c, "a", "city", "Rome", cursor, limit)
			if err != nil || len(page) > limit {
				t.Fatalf("got %d records (%v), want at most %d", len(page), err, limit)
			}
			for _, u := range page {
				got = append(got, u.Name)
			}
			cursor = next
		}
		if !slices.Equal(got, want) {
			t.Errorf("limit %d: got %q, want %q", limit, got, want)
		}
	}
}

// TestTableMigration: a migration changes every record and fills a new index, loses no concurrent write, and can delete a tenant.
func TestTableMigration(t *testing.T) {
	ctx, c := t.Context(), kvdtest.Start(t, kvdtest.Shards(2)).Client()
	records := map[string]*user{}
	for i := range 120 {
		records[fmt.Sprint(i)] = &user{Email: fmt.Sprint(i), City: "Rome", Name: "Ann Lee"}
	}
	if err := setUsers(t, c, table[user]{name: users.name}, "a", records); err != nil {
		t.Fatal(err)
	}

	move := sync.OnceFunc(func() {
		if err := setUsers(t, c, users, "a", map[string]*user{"0": {Email: "0", City: "Oslo", Name: "Ann Lee"}}); err != nil {
			t.Error(err)
		}
	})
	err := users.migrate(ctx, c, "a", 50, func(u user) *user {
		move()
		u.First, _, _ = strings.Cut(u.Name, " ")
		return &u
	})
	if err != nil {
		t.Fatal(err)
	}
	got := auditTable(t, c, users, "a")
	if len(got) != len(records) || got["{a}/users/0"].City != "Oslo" {
		t.Errorf("got %d records and %+v, want %d and the concurrent move", len(got), got["{a}/users/0"], len(records))
	}
	for key, u := range got {
		if u.First != "Ann" {
			t.Errorf("%s was not migrated: %+v", key, u)
		}
	}

	if err := users.migrate(ctx, c, "a", 50, func(user) *user { return nil }); err != nil {
		t.Fatal(err)
	}
	if left := auditTable(t, c, users, "a"); len(left) > 0 {
		t.Errorf("got the records %v after their deletion", left)
	}
}
