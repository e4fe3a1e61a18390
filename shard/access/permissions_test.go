package access

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// allows is the reference for User.MayAccess: it checks grant by grant, without merged ranges.
func allows(grants []*kvdpb.Grant, kind kvdpb.Grant_Kind, key []byte) bool {
	return slices.ContainsFunc(grants, func(g *kvdpb.Grant) bool {
		switch {
		case g.Kind == kvdpb.Grant_KIND_ADMIN:
			return kind != kvdpb.Grant_KIND_AUDIT
		case g.Kind == kvdpb.Grant_KIND_BACKUP:
			return kind == kvdpb.Grant_KIND_READ
		case g.Exact:
			return g.Kind == kind && bytes.Equal(key, g.Prefix)
		default:
			return g.Kind == kind && bytes.HasPrefix(key, g.Prefix)
		}
	})
}

// allowsRange is the reference for User.MayAccessRange. It only checks the start of the range, and the ends of the
// grants' ranges: if a key of the range is not covered, the first such key is one of these.
func allowsRange(grants []*kvdpb.Grant, kind kvdpb.Grant_Kind, start, end []byte) bool {
	candidates := [][]byte{start}
	for _, g := range grants {
		if s := keyRangeOf(g); s.end != "" {
			candidates = append(candidates, []byte(s.end))
		}
	}
	return !slices.ContainsFunc(candidates, func(key []byte) bool {
		return bytes.Compare(key, start) >= 0 && (len(end) == 0 || bytes.Compare(key, end) < 0) && !allows(grants, kind, key)
	})
}

// auditsAny is the reference for User.IsAnyAudited. The first audited key of a range is its start or the prefix of a
// grant.
func auditsAny(grants []*kvdpb.Grant, start, end []byte) bool {
	return allows(grants, kvdpb.Grant_KIND_AUDIT, start) || slices.ContainsFunc(grants, func(g *kvdpb.Grant) bool {
		return g.Kind == kvdpb.Grant_KIND_AUDIT && bytes.Compare(g.Prefix, start) >= 0 && (len(end) == 0 || bytes.Compare(g.Prefix, end) < 0)
	})
}

// randomKey returns a short key of few different bytes, so that keys and prefixes often match.
func randomKey(r *rand.Rand, maxLen int) []byte {
	key := make([]byte, r.IntN(maxLen+1))
	for i := range key {
		key[i] = []byte{0, 1, 'a', 'b', 0xfe, 0xff}[r.IntN(6)]
	}
	return key
}

// TestCompiledPermissions compares compiled permissions with the reference functions, for random grants.
func TestCompiledPermissions(t *testing.T) {
	r := seeded.Rand(t)
	kinds := []kvdpb.Grant_Kind{kvdpb.Grant_KIND_READ, kvdpb.Grant_KIND_READ, kvdpb.Grant_KIND_WRITE, kvdpb.Grant_KIND_LOCK, kvdpb.Grant_KIND_AUDIT}
	allowed, denied := 0, 0
	for range 50_000 {
		var grants []*kvdpb.Grant
		for range r.IntN(8) {
			g := &kvdpb.Grant{Kind: kinds[r.IntN(len(kinds))], Prefix: randomKey(r, 3), Exact: r.IntN(4) == 0}
			if r.IntN(100) == 0 {
				g = &kvdpb.Grant{Kind: kvdpb.Grant_KIND_VIEW + kvdpb.Grant_Kind(r.IntN(4))}
			}
			grants = append(grants, g)
		}

		u := User{permissions: compilePermissions(slices.Clone(grants), false)}
		for _, kind := range kinds[1:] {
			key := randomKey(r, 4)
			start := randomKey(r, 3)
			end := randomKey(r, 3)
			if want := allows(grants, kind, key); u.MayAccess(kind, key) != want {
				t.Fatalf("%v: may %s %q: want %v", grantTexts(grants), kind.DisplayName(), key, want)
			}
			if len(end) > 0 && bytes.Compare(start, end) >= 0 {
				continue // an empty range
			}

			want := allowsRange(grants, kind, start, end)
			if u.MayAccessRange(kind, start, end) != want {
				t.Fatalf("%v: may %s all from %q to %q: want %v", grantTexts(grants), kind.DisplayName(), start, end, want)
			}
			wantAudited := auditsAny(grants, start, end)
			if u.IsAnyAudited(start, end) != wantAudited || u.IsAudited(key) != allows(grants, kvdpb.Grant_KIND_AUDIT, key) {
				t.Fatalf("%v: audit some from %q to %q: want %v", grantTexts(grants), start, end, wantAudited)
			}
			if want {
				allowed++
			} else {
				denied++
			}
		}
	}

	if allowed < 10_000 || denied < 10_000 {
		t.Errorf("%d ranges were allowed, and %d rejected: too few to compare", allowed, denied)
	}
}

// userWithGrants returns a user with n grants, and 1024 keys that they cover.
func userWithGrants(n int) (User, [][]byte) {
	grants, keys := make([]*kvdpb.Grant, n), make([][]byte, 1024)
	for i := range grants {
		grants[i] = &kvdpb.Grant{Kind: kvdpb.Grant_KIND_READ, Prefix: fmt.Appendf(nil, "team-%04d/app/", i*7)}
	}
	for i := range keys {
		keys[i] = fmt.Appendf(nil, "%skey-%08d", grants[i*31%n].Prefix, i)
	}
	return User{permissions: compilePermissions(grants, false)}, keys
}

func TestChecksDoNotAllocate(t *testing.T) {
	u, keys := userWithGrants(100)
	i, denied := 0, 0
	if n := testing.AllocsPerRun(1000, func() {
		key := keys[i%len(keys)]
		i++
		if !u.MayAccess(kvdpb.Grant_KIND_READ, key) || !u.MayAccessRange(kvdpb.Grant_KIND_READ, key, key) {
			denied++
		}
	}); n != 0 || denied != 0 {
		t.Errorf("%v allocations, %d rejections", n, denied)
	}
}

func BenchmarkMay(b *testing.B) {
	for _, n := range []int{1, 10, 1000} {
		u, keys := userWithGrants(n)
		for name, mayRead := range map[string]func([]byte) bool{
			"compiled": func(key []byte) bool { return u.MayAccess(kvdpb.Grant_KIND_READ, key) },
			"plain":    func(key []byte) bool { return allows(u.Grants(), kvdpb.Grant_KIND_READ, key) },
		} {
			b.Run(fmt.Sprintf("%d/%s", n, name), func(b *testing.B) {
				for i := 0; b.Loop(); i++ {
					if !mayRead(keys[i&1023]) {
						b.Fatal("rejected")
					}
				}
			})
		}
	}
}

func TestDescribeGrants(t *testing.T) {
	grants := []*kvdpb.Grant{{Kind: kvdpb.Grant_KIND_WRITE, Prefix: []byte("x")}}
	for _, key := range []string{"a/", "b/", "c/", "d/", "e/", "f/", "z/"} {
		grants = append(grants, &kvdpb.Grant{Kind: kvdpb.Grant_KIND_READ, Prefix: []byte(key)})
	}
	grants = append(grants, &kvdpb.Grant{Kind: kvdpb.Grant_KIND_READ, Prefix: []byte("y"), Exact: true})
	u := User{permissions: compilePermissions(grants, false)}

	for _, c := range []struct {
		kind             kvdpb.Grant_Kind
		start, end, want string
	}{
		{kvdpb.Grant_KIND_WRITE, "", "", "write on x"},
		{kvdpb.Grant_KIND_LOCK, "", "", "no permission to lock"},
		{kvdpb.Grant_KIND_READ, "y", "", "read on =y, z/, a/, b/, c/, 3 more"},
		{kvdpb.Grant_KIND_READ, "f", "g", "read on f/, a/, b/, c/, d/, 3 more"},
	} {
		if got := u.DescribeGrants(c.kind, []byte(c.start), []byte(c.end)); got != c.want {
			t.Errorf("%s from %q to %q: %q, want %q", c.kind.DisplayName(), c.start, c.end, got, c.want)
		}
	}

	admin := User{permissions: compilePermissions([]*kvdpb.Grant{{Kind: kvdpb.Grant_KIND_ADMIN}}, false)}
	if got := admin.DescribeGrants(kvdpb.Grant_KIND_WRITE, nil, nil); got != "write on everything" {
		t.Error(got)
	}
}
