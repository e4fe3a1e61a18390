package cli

import (
	"io"
	"slices"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/client"
)

// TestFencesVariable: any lock name passes through the environment.
func TestFencesVariable(t *testing.T) {
	want := []client.ClusterFence{
		{Fence: client.Fence{Lock: "{shop}/a", Token: 1}, Cluster: "c1"},
		{Fence: client.Fence{Lock: "a:b,c=d+e %41\n\x00\xff", Token: 1<<64 - 1}, Cluster: "c:2"},
	}
	text := strings.TrimPrefix(FencesVariable(client.WithFences(t.Context(), want...)), "KVD_FENCES=")
	if err := checkVariable(text); err != nil {
		t.Errorf("%q does not fit into the environment: %v", text, err)
	}
	if got, err := parseFences(text); err != nil || !slices.Equal(got, want) {
		t.Errorf("%q: got %v, %v, want %v", text, got, err, want)
	}
}

// TestMalformedFences: a command does not run with a part of its fences, unless it opts out of all.
func TestMalformedFences(t *testing.T) {
	for _, text := range []string{"a=1", "c:1", "c:1:", ":1:a", "c::a", "c:0:a", "c:-1:a", "c:1:a:b", "c:1:%zz", "c:1:a,", "c:1:a c:2:b", " "} {
		env := []string{"KVD_FENCES=" + text}
		var stderr strings.Builder
		status := program.Run(t.Context(), []string{"completion", "bash"}, nil /* stdin */, io.Discard, &stderr, env)
		if status != ExitUsage || !strings.Contains(stderr.String(), "KVD_FENCES") {
			t.Errorf("%q: got status %d and %q, want a usage error that names the variable", text, status, stderr.String())
		}
		if status := program.Run(t.Context(), []string{"completion", "bash", "--unfenced"}, nil /* stdin */, io.Discard, &stderr, env); status != ExitOK {
			t.Errorf("%q: got status %d with --unfenced, want success", text, status)
		}
	}
}
