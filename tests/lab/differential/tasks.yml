- name: Show an included variable
  debug: {var: from_file}
