package main

import (
	"regexp"
	"slices"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

// TestEveryPointInTimeHasAllForms: a command with a flag that selects a past state has one that accepts all forms of a point in time.
// The script pointsintime.txtar runs each command that is listed here, and compact, with each form.
func TestEveryPointInTimeHasAllForms(t *testing.T) {
	want := []string{
		"kvctl backup drill --as-of", "kvctl backup restore --as-of", "kvctl backup restore --from-history", "kvctl export --as-of",
		"kvctl get --as-of", "kvctl range --as-of", "kvctl watch --since", "kvctl watch --until",
	}
	selectsPast := regexp.MustCompile(`^(from-|to-|at-)?revision$|^(as-of|from-history|since|until|before|after)$`)

	var got []string
	var check func(*cobra.Command)
	check = func(cmd *cobra.Command) {
		hasPoint, needsPoint := false, false
		cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
			needsPoint = needsPoint || selectsPast.MatchString(f.Name)
			if _, ok := f.Value.(*cli.PointFlag); ok {
				hasPoint = true
				got = append(got, cmd.CommandPath()+" --"+f.Name)
			}
		})
		if needsPoint && !hasPoint {
			t.Errorf("%s takes a point in time, but has no cli.PointFlag", cmd.CommandPath())
		}
		for _, sub := range cmd.Commands() {
			check(sub)
		}
	}
	check(program.Root())

	slices.Sort(got)
	if !slices.Equal(got, want) {
		t.Errorf("got the flags %q, want %q", got, want)
	}
}
