package arch

import (
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
)

var (
	// settingLine matches a setting in backup.env, also one that is commented out.
	settingLine = regexp.MustCompile(`(?m)^#?([A-Z_]+)=`)
	// backupCommand matches a command of kvctl in a manifest or in a unit.
	backupCommand = regexp.MustCompile(`(args: \[|ExecStart=\S+ )backup\b.*`)
)

// TestBackupSettings: systemd and Kubernetes use the same backup.env. A setting must not be for one of them only: if it were
// the key, for example, the other one would store the backup in plaintext.
func TestBackupSettings(t *testing.T) {
	const dir = "../../deploy/"
	read := func(names ...string) (contents string) {
		for _, name := range names {
			text, err := os.ReadFile(dir + name)
			if err != nil {
				t.Fatal(err)
			}
			contents += string(text)
		}
		return contents
	}

	settings := settingLine.FindAllStringSubmatch(read("systemd/backup.env"), -1)
	for name, text := range map[string]string{
		"systemd":    read("systemd/kvd-backup.service", "systemd/kvd-backup-check.service"),
		"Kubernetes": read("kubernetes/backup.yaml"),
	} {
		commands := backupCommand.FindAllString(text, -1)
		if len(commands) != 3 {
			t.Errorf("%s has the commands %q, want follow, verify and drill", name, commands)
		}
		for _, setting := range settings {
			readByKvctl := strings.HasPrefix(setting[1], "KVCTL_") || strings.HasPrefix(setting[1], "AWS_")
			if !readByKvctl && !slices.ContainsFunc(commands, func(c string) bool { return strings.Contains(c, setting[1]) }) {
				t.Errorf("%s ignores the setting %s of backup.env", name, setting[1])
			}
		}
	}
}

// TestManifestOpensItsPorts: the node listens on each port that the Kubernetes manifest declares.
func TestManifestOpensItsPorts(t *testing.T) {
	manifest, err := os.ReadFile("../../deploy/kubernetes/kvd.yaml")
	if err != nil {
		t.Fatal(err)
	}
	ports := regexp.MustCompile(`name: (\w+), (?:port|containerPort): (\d+)`).FindAllStringSubmatch(string(manifest), -1)
	if len(ports) == 0 {
		t.Fatal("the manifest declares no ports")
	}
	for _, port := range ports {
		flag := "--listen-" + port[1] + "=:" + port[2]
		if !regexp.MustCompile(`(?m)^ +- ` + flag + `\b`).Match(manifest) {
			t.Errorf("the manifest declares port %s, but lacks %s", port[2], flag)
		}
	}
}
