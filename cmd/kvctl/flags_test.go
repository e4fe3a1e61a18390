package main

import (
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/clitest"
)

// TestDurations: all flags for durations accept the same formats.
func TestDurations(t *testing.T) {
	checked := 0
	var check func(*cobra.Command)
	check = func(cmd *cobra.Command) {
		cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
			if f.Value.Type() != "duration" {
				return
			}

			checked++
			for text, want := range map[string]time.Duration{"90": 90 * time.Second, "7d": 7 * 24 * time.Hour, "1d12h": 36 * time.Hour, "1m30s": 90 * time.Second} {
				if err := f.Value.Set(text); err != nil {
					t.Errorf("%s --%s %s: %v", cmd.CommandPath(), f.Name, text, err)
				} else if got, err := time.ParseDuration(f.Value.String()); got != want || err != nil {
					t.Errorf("%s --%s %s is %v, %v", cmd.CommandPath(), f.Name, text, got, err)
				}
			}
			for _, text := range []string{"", "-1s", "-5", "d", "7days", "1.5d", "99999999d", "soon", "7d5", "5 m"} {
				if err := f.Value.Set(text); err == nil {
					t.Errorf("%s --%s %q is %v", cmd.CommandPath(), f.Name, text, f.Value)
				}
			}
		})

		for _, c := range cmd.Commands() {
			check(c)
		}
	}

	check(program.Root())
	if checked < 15 {
		t.Errorf("found %d flags alone", checked)
	}
}

// TestEmptyFlags: an unset shell variable in a flag does not select another cluster or another kind of backup. Other empty
// values are accepted.
func TestEmptyFlags(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		home := t.TempDir()
		run := func(args ...string) (status int, stderr string) {
			var errs strings.Builder
			status = offline.Run(t.Context(), args, nil, io.Discard, &errs, []string{"HOME=" + home})
			return status, errs.String()
		}

		endpoint := "--endpoints=" + clitest.Unreachable
		if status, stderr := run("context", "add", "prod", endpoint); status != cli.ExitOK || stderr != "" {
			t.Fatalf("context add: status %d, %s", status, stderr)
		}

		for _, c := range []struct {
			args   string
			status int
			want   string
		}{
			{endpoint + " range --prefix= --start= --end= --token=", cli.ExitFailed, "is kvd running?"},
			{endpoint + " --ca= get k", cli.ExitUsage, "--ca is empty"},
			{endpoint + " backup create --key-file= " + home + "/backup", cli.ExitUsage, "--key-file is empty"},
			{endpoint + " user add u --role=", cli.ExitUsage, "--role is empty"},
			{endpoint + " export --prefix= " + home + "/all.csv", cli.ExitUsage, "--prefix is empty"},
			{endpoint + " backup restore --prefix= " + home, cli.ExitUsage, "--prefix is empty"},
			{"--endpoints= del --all", cli.ExitUsage, "--endpoints is empty"},
			{"--endpoints= version", cli.ExitOK, ""},
		} {
			if status, stderr := run(append(strings.Fields(c.args), "--timeout=100ms")...); status != c.status || !strings.Contains(stderr, c.want) {
				t.Errorf("kvctl %s: status %d, %s, want %d and %q", c.args, status, stderr, c.status, c.want)
			}
		}
	})
}
