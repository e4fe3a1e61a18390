// Package arch enforces rules of the repository that the compiler does not check. Each rule has its reason next to it:
//
//   - which package may import which (TestImports, TestNothingOfTestIsShipped)
//   - all replicas compute the same state (TestDeterminism, TestMapOrder)
//   - the programs and names in the manual of 1.5 still work (TestReleasedPrograms, TestReleasedNames, TestReleasedReference)
//   - the documentation is correct where a program can check it (TestDocs)
//   - systemd and Kubernetes use all settings for backups (TestBackupSettings)
//   - conditions change no state and need no knowledge of precedence, and lines are short (TestPlainCode)
package arch
