# Prints the targets in the Makefile's sections named `wanted`, with their descriptions wrapped at 80 columns.
/^##@ / { section = tolower($2) }

section == wanted && /^[a-z-]+:.*## / {
  found = 1
  split($0, part, /:.*## /)
  line = sprintf("%-19s", part[1])
  count = split(part[2], words, " ")
  for (at = 1; at <= count; at++) {
    if (length(line) + length(words[at]) >= 80) {
      print line
      line = sprintf("%19s", "")
    }
    line = line " " words[at]
  }
  print line
}

END {
  if (!found) {
    print "the topic must be one that `make help` lists; got " wanted >"/dev/stderr"
    exit 1
  }
}
