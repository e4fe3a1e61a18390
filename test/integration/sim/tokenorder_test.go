package sim

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/level"
)

// Tokens are listed oldest first, so that an operator who rotates one can tell the old from the new.
func TestTokensAreListedOldestFirst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		c, _ := startAtLevel(t, level.Newest)
		root := c.Connect("root", client.Config{Token: c.enableAuthentication(ctx)})
		addGatewayUser(t, root, "cart", "view")

		var want []string
		for range 10 {
			time.Sleep(time.Second)
			token, err := root.Admin().CreateToken(ctx, "cart", client.NewToken{})
			noError(t, err)
			want = append(want, token.TokenID)
		}

		access, err := root.Admin().AccessControl(ctx)
		noError(t, err)
		var got []string
		for _, token := range access.Tokens[len(access.Tokens)-len(want):] {
			got = append(got, token.ID)
		}
		if !slices.Equal(got, want) {
			t.Errorf("the list ends with %q, want %q", got, want)
		}
	})
}
